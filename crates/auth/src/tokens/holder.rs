//! The callers that a token without a secret applies to: client certificates, or the subjects of JWTs.

use std::fmt;
use std::str::FromStr;

use bbq_types::{CertificatePattern, ClusterVersion};
use serde::{Deserialize, Serialize};

/// The limit for `sub` in OpenID Connect Core, section 2.
pub(crate) const SUBJECT_BYTES_MAX: usize = 255;
/// A wildcard may follow one of these, so that `mail:*` cannot match `mailer:x`.
const SEPARATORS: [char; 2] = [':', '/'];

/// Who may use a token that has no secret.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Holder {
    Certificate(CertificatePattern),
    Subject(SubjectPattern),
}

/// A JWT's subject, or the start of one followed by `*`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SubjectPattern(String);

/// The string is not a valid [`SubjectPattern`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "specify a subject such as system:serviceaccount:mail:sender, or its start with * after a : or /, such as \
     system:serviceaccount:mail:*; at most {SUBJECT_BYTES_MAX} bytes"
)]
pub struct InvalidSubjectPattern;

impl SubjectPattern {
    /// The first version whose rows can hold one.
    pub const SINCE: ClusterVersion = ClusterVersion(23);

    /// All patterns that match `subject`, most specific first.
    pub(super) fn matching(subject: &str) -> impl Iterator<Item = Self> {
        let wildcards = subject.rmatch_indices(SEPARATORS).map(|(at, _)| format!("{}*", &subject[..=at]));
        std::iter::once(subject.to_owned()).chain(wildcards).map(Self)
    }
}

impl FromStr for SubjectPattern {
    type Err = InvalidSubjectPattern;

    fn from_str(text: &str) -> Result<Self, InvalidSubjectPattern> {
        let literal = text.strip_suffix('*').filter(|start| start.ends_with(SEPARATORS)).unwrap_or(text);
        let is_valid = (1..=SUBJECT_BYTES_MAX).contains(&literal.len())
            && !literal.contains(|character: char| character == '*' || character.is_control());
        is_valid.then(|| Self(text.to_owned())).ok_or(InvalidSubjectPattern)
    }
}

impl TryFrom<String> for SubjectPattern {
    type Error = InvalidSubjectPattern;

    fn try_from(text: String) -> Result<Self, InvalidSubjectPattern> {
        text.parse()
    }
}

impl From<SubjectPattern> for String {
    fn from(pattern: SubjectPattern) -> Self {
        pattern.0
    }
}

impl Holder {
    /// Splits an optional holder into the two fields that rows and the API have.
    #[must_use]
    pub fn into_fields(holder: Option<Self>) -> (Option<CertificatePattern>, Option<SubjectPattern>) {
        match holder {
            Some(Self::Certificate(pattern)) => (Some(pattern), None),
            Some(Self::Subject(pattern)) => (None, Some(pattern)),
            None => (None, None),
        }
    }
}

/// As `bbq token create --for` takes it.
impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Certificate(pattern) => f.write_str(&String::from(pattern.clone())),
            Self::Subject(SubjectPattern(pattern)) => write!(f, "jwt:{pattern}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_matches_whole_segments() {
        let patterns: Vec<String> = SubjectPattern::matching("repo:shop/äpi:ref").map(Into::into).collect();
        assert_eq!(patterns, ["repo:shop/äpi:ref", "repo:shop/äpi:*", "repo:shop/*", "repo:*"]);
        assert!(patterns.iter().all(|pattern| pattern.parse::<SubjectPattern>().is_ok()));
        for bad in ["", "*", "repo*", "repo:*:ref", "a\nb", &"a".repeat(SUBJECT_BYTES_MAX + 1)] {
            assert!(bad.parse::<SubjectPattern>().is_err(), "{bad}");
        }
    }
}
