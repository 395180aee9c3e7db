//! Messages. What a producer sent stays as it was encoded: below the service it is opaque bytes behind an [`Envelope`].

use bytes::Bytes;

use super::{Envelope, Sequence, Timestamp};

/// A message as it is stored: its envelope, if it has one, and what came over the wire, checked once by the service.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Content(pub Bytes);

/// A message in a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredMessage {
    /// Its number in its queue.
    pub sequence: Sequence,
    /// The time of the entry that stored it.
    pub published_at: Timestamp,
    pub content: Content,
}

impl Content {
    /// Puts an encoded message behind its envelope.
    #[must_use]
    pub fn new(envelope: &Envelope, message: &[u8]) -> Self {
        let mut bytes = Vec::new();
        envelope.encode(&mut bytes);
        bytes.extend_from_slice(message);
        Self(bytes.into())
    }

    /// The message's envelope. Most messages have none.
    #[must_use]
    pub fn envelope(&self) -> Option<Envelope> {
        Envelope::decode(&self.0).map(|(envelope, _)| envelope)
    }

    /// The encoded message, as it came over the wire.
    #[must_use]
    pub fn message(&self) -> Bytes {
        Envelope::decode(&self.0).map_or_else(|| self.0.clone(), |(_, begin)| self.0.slice(begin..))
    }

    /// Its length in bytes, which is also what it counts towards limits and credit.
    ///
    /// # Panics
    /// Never: requests are limited far below 4 GiB.
    #[must_use]
    pub fn size(&self) -> u32 {
        u32::try_from(self.0.len()).expect("requests are limited far below 4 GiB")
    }
}
