//! The routing trie of a topic: finds the bindings that match a routing key and attributes.
//!
//! Each edge is one word of a pattern: a literal, `*` (one word) or `#` (zero or more words). Matching
//! simulates an NFA: it keeps the set of nodes that are reachable with the words read so far, and a `#` node
//! loops to itself. Within a node, bindings are indexed by their first required attribute. Most bindings
//! that cannot match are therefore never visited.
//!
//! Invariant: every node in use, except the root, has a binding or a child.

use std::collections::{BTreeMap, BTreeSet};

use bbq_types::{Attributes, PackedAttributes, PatternWord, RoutingKey, RoutingPattern};

const ROOT: usize = 0;

/// A trie that maps patterns to binding ids.
#[derive(Debug)]
pub(super) struct RoutingTrie {
    nodes: Vec<PatternNode>,
    /// Unused indexes in `nodes`.
    free_indexes: Vec<usize>,
}

#[derive(Debug, Default)]
struct PatternNode {
    /// The children for literal words. Children are indexes into `RoutingTrie::nodes`.
    literals: BTreeMap<String, usize>,
    /// The child for `*`.
    one_word_child: Option<usize>,
    /// The child for `#`.
    any_words_child: Option<usize>,
    /// Whether this is a `#` node, which can consume further words.
    is_any_words: bool,
    /// The bindings that end here and require no attributes.
    unfiltered: BTreeSet<u64>,
    /// The other bindings that end here, by the key and value of their first required attribute.
    by_attribute: BTreeMap<String, BTreeMap<String, BTreeSet<u64>>>,
}

/// The nodes that match a whole routing key.
pub(super) struct MatchedNodes<'a> {
    nodes: Vec<&'a PatternNode>,
}

impl Default for RoutingTrie {
    fn default() -> Self {
        Self { nodes: vec![PatternNode::default()], free_indexes: Vec::new() }
    }
}

impl PatternNode {
    fn child(&self, word: PatternWord<'_>) -> Option<usize> {
        match word {
            PatternWord::Literal(word) => self.literals.get(word).copied(),
            PatternWord::One => self.one_word_child,
            PatternWord::Any => self.any_words_child,
        }
    }

    fn set_child(&mut self, word: PatternWord<'_>, child: Option<usize>) {
        match word {
            PatternWord::Literal(word) => match child {
                Some(child) => _ = self.literals.insert(word.to_owned(), child),
                None => _ = self.literals.remove(word),
            },
            PatternWord::One => self.one_word_child = child,
            PatternWord::Any => self.any_words_child = child,
        }
    }

    fn is_empty(&self) -> bool {
        let is_leaf =
            self.literals.is_empty() && self.one_word_child.is_none() && self.any_words_child.is_none();
        is_leaf && self.unfiltered.is_empty() && self.by_attribute.is_empty()
    }

    fn add(&mut self, attributes: &Attributes, binding_id: u64) {
        match attributes.first_key_value() {
            None => self.unfiltered.insert(binding_id),
            Some((key, value)) => {
                let values = self.by_attribute.entry(key.clone()).or_default();
                values.entry(value.clone()).or_default().insert(binding_id)
            }
        };
    }

    fn remove(&mut self, attributes: &Attributes, binding_id: u64) {
        let Some((key, value)) = attributes.first_key_value() else {
            self.unfiltered.remove(&binding_id);
            return;
        };
        let Some(values) = self.by_attribute.get_mut(key) else { return };
        if let Some(binding_ids) = values.get_mut(value) {
            binding_ids.remove(&binding_id);
            if binding_ids.is_empty() {
                values.remove(value);
            }
        }
        if values.is_empty() {
            self.by_attribute.remove(key);
        }
    }

    /// The bindings that require no attributes, or whose first required attribute matches.
    fn candidates(&self, attributes: &PackedAttributes) -> impl Iterator<Item = u64> {
        let by_attribute = attributes.iter().take_while(|_| !self.by_attribute.is_empty());
        let by_attribute = by_attribute.filter_map(|(key, value)| self.by_attribute.get(key)?.get(value));
        self.unfiltered.iter().chain(by_attribute.flatten()).copied()
    }
}

impl RoutingTrie {
    /// The number of nodes in use, without the root.
    pub(super) fn node_count(&self) -> usize {
        self.nodes.len() - self.free_indexes.len() - 1
    }

    pub(super) fn insert(&mut self, pattern: &RoutingPattern, attributes: &Attributes, binding_id: u64) {
        let mut index = ROOT;
        for word in pattern.words() {
            index = match self.nodes[index].child(word) {
                Some(child) => child,
                None => {
                    let child = self.free_indexes.pop().unwrap_or_else(|| {
                        self.nodes.push(PatternNode::default());
                        self.nodes.len() - 1
                    });
                    self.nodes[child].is_any_words = word == PatternWord::Any;
                    self.nodes[index].set_child(word, Some(child));
                    child
                }
            };
        }
        self.nodes[index].add(attributes, binding_id);
    }

    /// Removes a binding, and the nodes that become empty.
    pub(super) fn remove(&mut self, pattern: &RoutingPattern, attributes: &Attributes, binding_id: u64) {
        let mut path = Vec::new();
        let mut index = ROOT;
        for word in pattern.words() {
            let Some(child) = self.nodes[index].child(word) else { return };
            path.push((index, word));
            index = child;
        }
        self.nodes[index].remove(attributes, binding_id);
        while let Some((parent, word)) = path.pop()
            && self.nodes[index].is_empty()
        {
            self.nodes[parent].set_child(word, None);
            // Emptied maps keep their roots.
            self.nodes[index] = PatternNode::default();
            self.free_indexes.push(index);
            index = parent;
        }
    }

    /// The bindings that have exactly this pattern and may match `attributes`.
    pub(super) fn candidates_with_pattern(
        &self,
        pattern: &RoutingPattern,
        attributes: &PackedAttributes,
    ) -> impl Iterator<Item = u64> {
        let end = pattern.words().try_fold(ROOT, |index, word| self.nodes[index].child(word));
        end.into_iter().flat_map(|end| self.nodes[end].candidates(attributes))
    }

    /// Matches `key`, subtracting one from `budget` for each visited node. `None` if the budget runs out.
    pub(super) fn match_key(&self, key: &RoutingKey, budget: &mut u64) -> Option<MatchedNodes<'_>> {
        let mut current = BTreeSet::new();
        self.add_epsilon_closure(ROOT, &mut current, budget)?;
        for word in key.words() {
            let mut next = BTreeSet::new();
            for &index in &current {
                let PatternNode { literals, one_word_child, is_any_words, .. } = &self.nodes[index];
                for child in [literals.get(word).copied(), *one_word_child, is_any_words.then_some(index)]
                    .into_iter()
                    .flatten()
                {
                    self.add_epsilon_closure(child, &mut next, budget)?;
                }
            }
            current = next;
        }
        Some(MatchedNodes { nodes: current.into_iter().map(|index| &self.nodes[index]).collect() })
    }

    /// Adds a node and its chain of `#` children, which can match zero words. If a node is already in the
    /// set, so is its chain.
    fn add_epsilon_closure(&self, index: usize, nodes: &mut BTreeSet<usize>, budget: &mut u64) -> Option<()> {
        let mut next = Some(index);
        while let Some(index) = next
            && nodes.insert(index)
        {
            *budget = budget.checked_sub(1)?;
            next = self.nodes[index].any_words_child;
        }
        Some(())
    }

    /// Checks that the trie holds exactly these bindings.
    pub(super) fn verify<'a>(
        &self,
        bindings: impl Iterator<Item = (u64, &'a RoutingPattern, &'a Attributes)>,
    ) {
        let mut count = 0;
        for (binding_id, pattern, attributes) in bindings {
            assert!(
                self.candidates_with_pattern(pattern, &attributes.into()).any(|found| found == binding_id),
                "binding {binding_id} is missing from the trie"
            );
            count += 1;
        }
        let by_attribute = |node: &PatternNode| {
            node.by_attribute.values().flat_map(BTreeMap::values).map(BTreeSet::len).sum::<usize>()
        };
        let bindings_in = |node: &PatternNode| node.unfiltered.len() + by_attribute(node);
        assert_eq!(self.nodes.iter().map(bindings_in).sum::<usize>(), count, "the trie has a stray binding");
        let empty = self.nodes.iter().skip(1).filter(|node| node.is_empty()).count();
        assert_eq!(empty, self.free_indexes.len(), "an empty node is not on the free list");
    }
}

impl MatchedNodes<'_> {
    /// Whether any of the matching bindings requires attributes.
    pub(super) fn filters_by_attributes(&self) -> bool {
        self.nodes.iter().any(|node| !node.by_attribute.is_empty())
    }

    /// The id of each binding that may match, without repeats. Only a binding's first required attribute has
    /// been checked; the caller must check the others.
    pub(super) fn candidates(&self, attributes: &PackedAttributes) -> impl Iterator<Item = u64> {
        self.nodes.iter().flat_map(|node| node.candidates(attributes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn routing(patterns: &[&str]) -> RoutingTrie {
        let mut routing = RoutingTrie::default();
        for (binding_id, pattern) in (0..).zip(patterns) {
            routing.insert(&pattern.parse().expect(pattern), &Attributes::new(), binding_id);
        }
        routing
    }

    /// A reference implementation of matching.
    fn matches(pattern: &[PatternWord<'_>], key: &[&str]) -> bool {
        match (pattern, key) {
            ([], key) => key.is_empty(),
            ([PatternWord::Any, rest @ ..], key) => (0..=key.len()).any(|index| matches(rest, &key[index..])),
            ([PatternWord::One, rest @ ..], [_, key @ ..]) => matches(rest, key),
            ([PatternWord::Literal(word), rest @ ..], [first, key @ ..]) => {
                word == first && matches(rest, key)
            }
            ([_, ..], []) => false,
        }
    }

    /// Matches every pattern of up to four words against every key of up to five words.
    #[test]
    fn the_trie_agrees_with_the_reference_implementation() {
        let all_word_sequences = |words: &[&str], max_words: usize| {
            let mut texts = vec![String::new()];
            let mut last = vec![String::new()];
            for _ in 0..max_words {
                let join = |text: &String, word: &&str| match text.as_str() {
                    "" => (*word).to_owned(),
                    text => format!("{text}.{word}"),
                };
                last = last.iter().flat_map(|text| words.iter().map(move |word| join(text, word))).collect();
                texts.extend(last.iter().cloned());
            }
            texts
        };
        let patterns = all_word_sequences(&["a", "b", "*", "#"], 4);
        let mut routing = routing(&patterns.iter().map(String::as_str).collect::<Vec<_>>());
        for key in all_word_sequences(&["a", "b"], 5) {
            let parsed: RoutingKey = key.parse().expect("a key");
            let matched = routing.match_key(&parsed, &mut { u64::MAX }).expect("the budget is unlimited");
            let found: Vec<_> = matched.candidates(&PackedAttributes::default()).collect();
            let found_once: BTreeSet<_> = found.iter().copied().collect();
            assert_eq!(found.len(), found_once.len(), "{key} finds a binding twice");
            let words: Vec<_> = parsed.words().collect();
            let expected = (0..).zip(&patterns).filter(|(_, pattern)| {
                let pattern: RoutingPattern = pattern.parse().expect("a pattern");
                matches(&pattern.words().collect::<Vec<_>>(), &words)
            });
            assert_eq!(found_once, expected.map(|(binding_id, _)| binding_id).collect(), "{key}");
        }
        for (binding_id, pattern) in (0..).zip(&patterns) {
            routing.remove(&pattern.parse().expect("a pattern"), &Attributes::new(), binding_id);
        }
        routing.verify(std::iter::empty());
        assert_eq!(routing.free_indexes.len() + 1, routing.nodes.len(), "nodes leaked");
    }

    #[test]
    fn bindings_that_cannot_match_are_not_visited() {
        let mut routing = RoutingTrie::default();
        for binding_id in 0..10_000 {
            let pattern = format!("orders.shop{binding_id}.*").parse().expect("a pattern");
            routing.insert(&pattern, &Attributes::new(), binding_id);
            let required = [("shop".to_owned(), binding_id.to_string())].into();
            routing.insert(&"".parse().expect("a pattern"), &required, 10_000 + binding_id);
        }
        let key = "orders.shop77.created".parse().expect("a key");
        let matched = routing.match_key(&key, &mut 19).expect("at most 19 nodes are visited");
        let attributes =
            Attributes::from([("shop".to_owned(), "5".to_owned()), ("x".to_owned(), "y".to_owned())]);
        let attributes = PackedAttributes::from(&attributes);
        assert_eq!(matched.candidates(&attributes).collect::<BTreeSet<_>>(), [77, 10_005].into());
    }

    /// The cost is the product of pattern length and key length, not exponential.
    #[test]
    fn many_wildcards_do_not_make_matching_exponential() {
        let hostile = routing(&[&["#.a"; 60].join("."), &["#.*"; 60].join(".")]);
        let key = ["a"; 128].join(".").parse().expect("a key");
        assert!(hostile.match_key(&key, &mut (128 * 260 - 1)).is_some());
        assert!(hostile.match_key(&key, &mut 1000).is_none(), "the budget is not enforced");
    }
}
