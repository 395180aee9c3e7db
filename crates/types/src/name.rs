//! Queue and schedule names. Topic names have the same syntax.
//!
//! A name is validated once, when it is parsed from a request or from the store.

use std::borrow::Borrow;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crate::version::ClusterVersion;

/// The suffix that turns a queue's name into that of its default dead-letter queue.
const DEAD_LETTER_SUFFIX: &str = ".dead";

/// A queue's name: 1 to 128 of `[A-Za-z0-9._-]`, optionally `namespace/name`. A final `.dead` does not count
/// towards the length, so that every queue can have a default dead-letter queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QueueName(Arc<str>);

/// Why a string is not a valid queue or topic name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("a name must not be empty")]
    Empty,
    #[error("the name {name:?} has an empty part next to the '/'; use NAME or NAMESPACE/NAME")]
    EmptyPart {
        /// Truncated to 128 characters.
        name: String,
    },
    #[error("the name is {length} bytes, the limit is {} for each part", QueueName::PART_BYTES_MAX)]
    TooLong {
        /// In bytes.
        length: usize,
    },
    #[error(
        "the name {name:?}: {character:?} is not allowed; use letters, digits, '.', '_', '-', \
         and one '/' between namespace and name"
    )]
    InvalidCharacter {
        /// Truncated to 128 characters.
        name: String,
        /// The first invalid character.
        character: char,
    },
}

impl QueueName {
    /// The maximum length of the namespace, and of the part after it.
    pub const PART_BYTES_MAX: usize = 128;

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The part before the `/`. It is empty for the default namespace.
    #[must_use]
    pub fn namespace(&self) -> &str {
        self.0.split_once('/').map_or("", |(namespace, _)| namespace)
    }

    /// `NAME.dead`. `None` if this name already uses the extra length that the suffix is allowed.
    #[must_use]
    pub fn default_dead_letter_queue(&self) -> Option<Self> {
        self.check_new().is_ok().then(|| Self(format!("{self}{DEAD_LETTER_SUFFIX}").into()))
    }

    /// `NAME`, if this name is `NAME.dead`.
    #[must_use]
    pub fn without_dead_letter_suffix(&self) -> Option<&str> {
        self.0.strip_suffix(DEAD_LETTER_SUFFIX)
    }

    /// Checks that a user may create a queue or topic with this name.
    ///
    /// # Errors
    /// If the name is valid only because its `.dead` is not counted.
    pub fn check_new(&self) -> Result<(), NameError> {
        let length = self.0.rsplit('/').next().map_or(0, str::len);
        if length > Self::PART_BYTES_MAX { Err(NameError::TooLong { length }) } else { Ok(()) }
    }
}

impl FromStr for QueueName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        check_name(text, "._-").map(|()| Self(text.into()))
    }
}

/// `punctuation` is what the part after the namespace may have beside letters and digits.
fn check_name(text: &str, punctuation: &str) -> Result<(), NameError> {
    let (namespace, name) = match text.split_once('/') {
        Some((namespace, name)) => (Some(namespace), name),
        None => (None, text),
    };
    let suffix_bytes = if name.ends_with(DEAD_LETTER_SUFFIX) { DEAD_LETTER_SUFFIX.len() } else { 0 };
    let parts = namespace.map(|namespace| (namespace, 0, "._-")).into_iter().chain([(
        name,
        suffix_bytes,
        punctuation,
    )]);
    for (part, uncounted_bytes, punctuation) in parts {
        if part.is_empty() {
            return Err(match namespace {
                Some(_) => NameError::EmptyPart { name: text.chars().take(128).collect() },
                None => NameError::Empty,
            });
        }
        if part.len() > QueueName::PART_BYTES_MAX + uncounted_bytes {
            return Err(NameError::TooLong { length: part.len() });
        }
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || punctuation.contains(c);
        if let Some(character) = part.chars().find(|&c| !is_allowed(c)) {
            return Err(NameError::InvalidCharacter { name: text.chars().take(128).collect(), character });
        }
    }
    Ok(())
}

/// A cron schedule's name. It has the syntax of a queue's, and may also have a `:` after its namespace, as the name
/// of a kind often has.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ScheduleName(Arc<str>);

impl ScheduleName {
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// See [`QueueName::namespace`].
    #[must_use]
    pub fn namespace(&self) -> &str {
        self.0.split_once('/').map_or("", |(namespace, _)| namespace)
    }

    /// The lowest cluster version at which a schedule can have this name.
    #[must_use]
    pub fn required_version(&self) -> ClusterVersion {
        if self.0.contains(':') { ClusterVersion(24) } else { ClusterVersion::BASELINE }
    }
}

impl FromStr for ScheduleName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        check_name(text, "._-:").map(|()| Self(text.into()))
    }
}

impl Borrow<str> for ScheduleName {
    fn borrow(&self) -> &str {
        self.as_str()
    }
}

impl fmt::Display for ScheduleName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Borrow<str> for QueueName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for QueueName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_name_has_a_default_dead_letter_queue_that_only_the_server_creates() {
        let longest: QueueName = format!("{0}/{0}", "x".repeat(128)).parse().unwrap();
        let dead = longest.default_dead_letter_queue().unwrap();
        assert_eq!(dead.as_str().parse(), Ok(dead.clone()));
        assert_eq!(dead.without_dead_letter_suffix(), Some(longest.as_str()));
        assert_eq!(dead.check_new(), Err(NameError::TooLong { length: 133 }));
        assert_eq!(dead.default_dead_letter_queue(), None);
        for too_long in [format!("{}.dead", "x".repeat(129)), format!("{}.dead/a", "x".repeat(128))] {
            assert!(too_long.parse::<QueueName>().is_err(), "{too_long}");
        }
    }

    #[test]
    fn only_a_schedule_may_have_a_colon_and_not_in_its_namespace() {
        assert_eq!("shop/mail:send".parse::<ScheduleName>().unwrap().namespace(), "shop");
        assert!("a:b/mail".parse::<ScheduleName>().is_err() && "mail:send".parse::<QueueName>().is_err());
    }

    #[test]
    fn only_letters_digits_and_some_punctuation_are_allowed() {
        for good in ["a", "jobs.v2_x-1", "team/jobs", &"x".repeat(128)] {
            assert_eq!(good.parse::<QueueName>().expect(good).as_str(), good);
        }
        for bad in ["", "/", "a/", "/a", "a/b/c", "a b", "ä", "a\0", &"x".repeat(129)] {
            assert!(bad.parse::<QueueName>().is_err(), "{bad:?} was accepted");
        }
        for incomplete in ["/a", "a/", "/"] {
            let error = incomplete.parse::<QueueName>().expect_err(incomplete).to_string();
            assert!(error.contains(&format!("{incomplete:?}")), "{error}");
        }
    }
}
