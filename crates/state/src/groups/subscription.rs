//! Subscriptions and the topics they currently match.
//!
//! A pattern is compiled with limits on length, nesting and size, and matched in linear time
//! (`regex` never backtracks). Only the matches are retained.

use std::collections::HashMap;
use std::sync::Arc;

use regex::{Regex, RegexBuilder};

use super::error::Error;
use super::limits;
use super::parts::TopicId;
use super::topics::Topics;

/// A member's subscription: topic names, a pattern, or both.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Subscription {
    /// The subscribed topic names, sorted and without duplicates.
    pub topics: Vec<Arc<str>>,
    pub pattern: Option<Arc<str>>,
}

impl Subscription {
    /// # Errors
    /// The subscription is empty or too large, or its pattern is invalid or too expensive.
    pub fn new(topics: Vec<String>, pattern: Option<String>) -> Result<Subscription, Error> {
        let pattern = pattern.filter(|pattern| !pattern.is_empty());
        if topics.is_empty() && pattern.is_none() {
            let reason = "a subscription must have topics or a pattern";
            return Err(Error::invalid("subscription", reason));
        }
        if topics.len() > limits::TOPICS_NAMED_MAX {
            let reason = format!("at most {} topics", limits::TOPICS_NAMED_MAX);
            return Err(Error::invalid("subscription.topics", reason));
        }
        let wrong = |name: &&String| name.is_empty() || name.len() > limits::ID_LEN_MAX;
        if topics.iter().find(wrong).is_some() {
            let reason = format!("a topic name must have 1 to {} bytes", limits::ID_LEN_MAX);
            return Err(Error::invalid("subscription.topics", reason));
        }
        if let Some(pattern) = &pattern {
            compile(pattern)?;
        }
        Ok(Subscription::trusted(topics, pattern))
    }

    /// Builds a subscription that was validated before it was stored.
    pub fn trusted(topics: Vec<String>, pattern: Option<String>) -> Subscription {
        let mut topics: Vec<Arc<str>> = topics.into_iter().map(Arc::from).collect();
        topics.sort_unstable();
        topics.dedup();
        Subscription {
            topics,
            pattern: pattern.map(Arc::from),
        }
    }
}

/// Compiles a pattern that must match a whole name.
///
/// # Errors
/// The pattern is invalid or exceeds a limit.
pub fn compile(pattern: &str) -> Result<Regex, Error> {
    if pattern.len() > limits::PATTERN_LEN_MAX {
        let reason = format!("it has more than {} bytes", limits::PATTERN_LEN_MAX);
        return Err(Error::InvalidPattern(reason));
    }
    let build = |text: &str| {
        RegexBuilder::new(text)
            .size_limit(limits::PATTERN_SIZE_MAX)
            .dfa_size_limit(limits::PATTERN_SIZE_MAX)
            .nest_limit(limits::PATTERN_NEST_MAX)
            .build()
            .map_err(|error| {
                let reason: String = error.to_string().chars().take(300).collect();
                Error::InvalidPattern(reason)
            })
    };
    // Compile the pattern alone first, so that unbalanced parentheses cannot escape the enclosing
    // expression.
    let pattern = from_re2(pattern);
    build(&pattern)?;
    build(&format!(r"\A(?:{pattern})\z"))
}

/// Adapts a pattern of RE2, which Kafka uses. Escapes the literal text between `\Q` and `\E`, and limits
/// the classes `\w`, `\d` and `\s` to ASCII, which also keeps their repetitions small.
fn from_re2(pattern: &str) -> String {
    let (mut result, mut rest) = (String::new(), pattern);
    while let Some((before, after)) = rest.split_once('\\') {
        result += before;
        let mut signs = after.chars();
        match signs.next() {
            Some('Q') => {
                let quoted = signs.as_str();
                let (literal, after) = quoted.split_once(r"\E").unwrap_or((quoted, ""));
                result += &regex::escape(literal);
                rest = after;
            }
            Some(class @ ('w' | 'W' | 'd' | 'D' | 's' | 'S')) => {
                result += if class.is_lowercase() { "[" } else { "[^" };
                result += match class {
                    'w' | 'W' => "[:word:]]",
                    'd' | 'D' => "[:digit:]]",
                    _ => r"\t\n\f\r\x20]",
                };
                rest = signs.as_str();
            }
            escaped => {
                result.push('\\');
                result.extend(escaped);
                rest = signs.as_str();
            }
        }
    }
    result + rest
}

/// The patterns of one group's members, and what they match.
#[derive(Debug, Default)]
pub struct Patterns {
    /// The topics that each pattern matches. The number of patterns is bounded by
    /// [`limits::PATTERNS_MAX`].
    matched: HashMap<Arc<str>, Arc<[TopicId]>>,
    /// The metadata revision at which the matches were computed.
    revision: Option<u64>,
}

impl Patterns {
    /// Checks that another member can join with this pattern.
    ///
    /// # Errors
    /// The group has too many distinct patterns.
    pub fn admit(&self, subscription: &Subscription) -> Result<(), Error> {
        let Some(pattern) = &subscription.pattern else {
            return Ok(());
        };
        if self.matched.len() >= limits::PATTERNS_MAX && !self.matched.contains_key(pattern) {
            return Err(Error::InvalidPattern(format!(
                "the group's members have {} different patterns already",
                self.matched.len()
            )));
        }
        Ok(())
    }

    /// Matches new patterns at this revision and drops unused ones.
    pub fn refresh<'a>(
        &mut self,
        topics: &Topics,
        subscriptions: impl Iterator<Item = &'a Subscription>,
    ) {
        let mut before = std::mem::take(&mut self.matched);
        if self.revision != Some(topics.revision) {
            before.clear();
            self.revision = Some(topics.revision);
        }
        for subscription in subscriptions {
            let Some(pattern) = &subscription.pattern else {
                continue;
            };
            if !self.matched.contains_key(pattern) {
                let known = before.remove(pattern);
                let matched = known.unwrap_or_else(|| matching(pattern, topics));
                self.matched.insert(Arc::clone(pattern), matched);
            }
        }
    }

    /// Returns a subscription's existing topics, sorted and without duplicates.
    pub fn resolve(&self, subscription: &Subscription, topics: &Topics) -> Vec<TopicId> {
        let named = subscription.topics.iter();
        let named = named.filter_map(|name| topics.named(name));
        let named = named.filter(|topic| !topic.internal).map(|topic| topic.id);
        let matched = subscription.pattern.as_ref();
        let matched = matched.and_then(|pattern| self.matched.get(pattern));
        let mut all: Vec<TopicId> = named
            .chain(matched.into_iter().flat_map(|ids| ids.iter().copied()))
            .collect();
        all.sort_unstable();
        all.dedup();
        all
    }
}

fn matching(pattern: &str, topics: &Topics) -> Arc<[TopicId]> {
    // A stored pattern that exceeds lowered limits matches nothing.
    let Ok(regex) = compile(pattern) else {
        return Arc::default();
    };
    let matched = topics
        .all()
        .filter(|topic| !topic.internal && !topic.is_hidden && regex.is_match(&topic.name))
        .map(|topic| topic.id);
    matched.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::groups::topics::TopicView;

    #[test]
    fn quoted_text_and_classes_are_as_in_re2() {
        for (pattern, matching, other) in [
            (r"\Qapp.v1-\E.*", "app.v1-a", "appxv1-a"),
            (r"a\.\Q(b", "a.(b", "a.b"),
            (r"\\Q.", r"\Qx", "."),
            (r"app-\w{8}", "app-abcd_123", "app-abcd_12é"),
            (r"[\w-]{2,36}", "a-b", "a.b"),
            (r"[^\d]\W\s\S", "a. b", "1. b"),
        ] {
            let regex = compile(pattern).unwrap();
            assert!(
                regex.is_match(matching) && !regex.is_match(other),
                "{pattern}"
            );
        }
    }

    fn topics(names: &[&str]) -> Topics {
        let mut topics = Topics::new(1);
        for (at, name) in names.iter().enumerate() {
            topics.insert(TopicView {
                id: TopicId(at as u128),
                name: Arc::from(*name),
                internal: name.starts_with("__"),
                is_hidden: false,
                racks: vec![Box::default()],
            });
        }
        topics
    }

    #[test]
    fn a_pattern_matches_whole_names_and_no_internal_ones() {
        let topics = topics(&["orders", "orders.eu", "__groups", "xorders"]);
        let resolve = |pattern: &str| {
            let subscription = Subscription::new(vec![], Some(pattern.to_owned())).unwrap();
            let mut patterns = Patterns::default();
            patterns.refresh(&topics, std::iter::once(&subscription));
            let found = patterns.resolve(&subscription, &topics);
            found.iter().map(|id| id.0).collect::<Vec<_>>()
        };
        assert_eq!(resolve("orders"), [0]);
        assert_eq!(resolve("orders.*"), [0, 1]);
        assert_eq!(resolve(".*"), [0, 1, 3]);
        assert_eq!(resolve("orders|xorders"), [0, 3]);
        assert!(resolve("nothing").is_empty());
    }

    #[test]
    fn hostile_patterns_are_rejected() {
        let deep = format!("{}a{}", "(".repeat(100), ")".repeat(100));
        for pattern in [
            "(",
            "a)(b",
            "(a{1000}){1000}",
            r"\w{1000}{100}",
            "*",
            &"a".repeat(2000),
            &deep,
        ] {
            let rejected = Subscription::new(vec![], Some(pattern.to_owned()));
            assert!(
                matches!(rejected, Err(Error::InvalidPattern(_))),
                "{pattern:.20}"
            );
        }
        let empty = Subscription::new(vec![], Some(String::new()));
        assert!(matches!(empty, Err(Error::Invalid { .. })));
    }
}
