//! The names that a caller may see, as ranges. A listing scans only these ranges, not all names.
//!
//! Always true: the ranges are in the order of the names, and none is within another.

use super::access::Caller;

/// Names next to each other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Names {
    /// This one.
    One(String),
    /// All that begin so.
    Beginning(String),
}

impl Names {
    /// One of a grant's patterns.
    fn parse(pattern: &str) -> Self {
        match (pattern, pattern.strip_suffix('*')) {
            ("", _) => Self::Beginning(String::new()),
            (_, Some(beginning)) => Self::Beginning(beginning.to_owned()),
            (name, None) => Self::One(name.to_owned()),
        }
    }

    /// The prefix that these names share.
    pub(super) fn beginning(&self) -> &str {
        match self {
            Self::One(text) | Self::Beginning(text) => text,
        }
    }

    /// Whether a name is among them.
    pub(super) fn contain(&self, name: &str) -> bool {
        match self {
            Self::One(one) => one == name,
            Self::Beginning(beginning) => name.starts_with(beginning),
        }
    }

    /// Those of them that begin so.
    fn within(&self, prefix: &str) -> Option<Self> {
        match self {
            Self::Beginning(beginning) if prefix.starts_with(beginning) => {
                Some(Self::Beginning(prefix.to_owned()))
            }
            Self::One(_) | Self::Beginning(_) => self.beginning().starts_with(prefix).then(|| self.clone()),
        }
    }
}

impl Caller {
    /// The names of queues that begin so and that the caller may see.
    pub(super) fn visible(&self, prefix: &str) -> Vec<Names> {
        visible(self.patterns().iter().map(String::as_str), prefix)
    }
}

fn visible<'a>(patterns: impl Iterator<Item = &'a str>, prefix: &str) -> Vec<Names> {
    let mut all: Vec<_> = patterns.filter_map(|pattern| Names::parse(pattern).within(prefix)).collect();
    // Of two that begin alike, the one with more names comes first.
    all.sort_by(|a, b| a.beginning().cmp(b.beginning()).then_with(|| b.cmp(a)));
    let mut kept: Vec<Names> = Vec::new();
    let mut widest: Option<Names> = None;
    for names in all {
        if widest.as_ref().is_some_and(|widest| widest.contain(names.beginning()))
            || kept.last() == Some(&names)
        {
            continue;
        }
        if let Names::Beginning(_) = names {
            widest = Some(names.clone());
        }
        kept.push(names);
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(patterns: &[&str], prefix: &str) -> Vec<String> {
        let names = visible(patterns.iter().copied(), prefix);
        let text = |names: &Names| match names {
            Names::One(name) => name.clone(),
            Names::Beginning(beginning) => format!("{beginning}*"),
        };
        names.iter().map(text).collect()
    }

    #[test]
    fn ranges_are_in_order_and_none_is_within_another() {
        assert_eq!(texts(&["b*", "a", "ba*", "b", "c", "bb", "a"], ""), ["a", "b*", "c"]);
        assert_eq!(texts(&["x", "", "a*"], ""), ["*"]);
        assert_eq!(texts(&[], ""), [""; 0]);
    }

    #[test]
    fn a_prefix_narrows_what_is_seen() {
        assert_eq!(texts(&["team/*", "jobs"], "team/mail"), ["team/mail*"]);
        assert_eq!(texts(&["team/mail.*", "team/jobs", "other"], "team/"), ["team/jobs", "team/mail.*"]);
        assert_eq!(texts(&["", "a"], "a"), ["a*"]);
    }

    /// Against the definition: a name is in exactly one range if and only if a pattern matches it.
    #[test]
    fn a_name_is_in_one_range_if_it_may_be_seen() {
        let words = ["", "a", "b", "ab", "ba", "aab", "bab", "abb"];
        let patterns: Vec<_> =
            words.iter().flat_map(|w| [(*w).to_owned(), format!("{w}*")]).skip(2).collect();
        for first in &patterns {
            for second in &patterns {
                for prefix in words {
                    let both = [first.as_str(), second.as_str()];
                    let ranges = visible(both.into_iter(), prefix);
                    for name in &words[1..] {
                        let seen = both.iter().any(|pattern| Names::parse(pattern).contain(name));
                        let count = ranges.iter().filter(|names| names.contain(name)).count();
                        assert_eq!(
                            count,
                            usize::from(seen && name.starts_with(prefix)),
                            "{both:?} {prefix} {name}"
                        );
                    }
                }
            }
        }
    }
}
