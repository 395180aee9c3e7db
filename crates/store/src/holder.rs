//! The encoding of a lease's holder, in entries and in records.

use bbq_types::{Consumer, LeaseOwner, LeaseOwnerId, SessionId};

use super::codec::{Input, Malformed, put_bytes, put_varint};

/// A holder is 1 for a stream or 2 for a Receive call, then its id.
pub(super) fn put_holder(out: &mut Vec<u8>, lease_owner: LeaseOwner) {
    out.push(kind(lease_owner));
    put_varint(out, lease_owner.id().0);
}

/// The byte that encodes the holder's kind.
pub(super) fn kind(lease_owner: LeaseOwner) -> u8 {
    match lease_owner {
        LeaseOwner::Stream(_) => 1,
        LeaseOwner::Receive(_) => 2,
    }
}

pub(super) fn lease_owner(input: &mut Input<'_>) -> Result<LeaseOwner, Malformed> {
    let kind = input.u8()?;
    holder_of(kind, input)
}

/// A holder whose kind was read before.
pub(super) fn holder_of(kind: u8, input: &mut Input<'_>) -> Result<LeaseOwner, Malformed> {
    Ok(match kind {
        1 => LeaseOwner::Stream(LeaseOwnerId(input.varint()?)),
        2 => LeaseOwner::Receive(LeaseOwnerId(input.varint()?)),
        _ => return Err(Malformed("a holder is neither a stream nor a call")),
    })
}

/// A consumer is three texts: its name, its peer and its transport. If it has a session, that stands behind the transport, after a
/// space, as 32 hexadecimal digits.
pub(super) fn put_consumer(out: &mut Vec<u8>, consumer: &Consumer) {
    let Consumer { name, peer, transport, session } = consumer;
    for text in [name, peer] {
        put_bytes(out, text.as_bytes());
    }
    match session {
        None => put_bytes(out, transport.as_bytes()),
        Some(SessionId([a, b])) => put_bytes(out, format!("{transport} {a:016x}{b:016x}").as_bytes()),
    }
}

pub(super) fn consumer(input: &mut Input<'_>) -> Result<Consumer, Malformed> {
    let (name, peer) = (input.text()?.to_owned(), input.text()?.to_owned());
    let text = input.text()?;
    let Some((transport, session)) = text.split_once(' ') else {
        return Ok(Consumer { name, peer, transport: text.to_owned(), session: None });
    };
    let half = |digits: Option<&str>| digits.and_then(|digits| u64::from_str_radix(digits, 16).ok());
    let halves = half(session.get(..16)).zip(half(session.get(16..)));
    let (a, b) = halves.ok_or(Malformed("a session is not 32 hexadecimal digits"))?;
    Ok(Consumer { name, peer, transport: transport.to_owned(), session: Some(SessionId([a, b])) })
}
