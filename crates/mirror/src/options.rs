//! The mirror's source and topic selection.

use crate::source::Access;

/// Mirror options. Topics are selected by name or by a pattern in which `*` matches any characters.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Bootstrap brokers of the source cluster, as HOST:PORT.
    pub from: Vec<String>,
    /// The topics to copy. If empty, all non-internal topics.
    pub topics: Vec<String>,
    /// The topics to exclude.
    pub exclude: Vec<String>,
    /// Whether to stop once caught up.
    pub until_end: bool,
    /// TLS and authentication settings for the source cluster.
    pub access: Access,
}

impl Options {
    /// Whether a topic is copied.
    pub(crate) fn includes(&self, name: &str, is_internal: bool) -> bool {
        let matches_any = |patterns: &[String]| {
            patterns
                .iter()
                .any(|pattern| matches_pattern(pattern, name))
        };
        !is_internal
            && (self.topics.is_empty() || matches_any(&self.topics))
            && !matches_any(&self.exclude)
    }
}

/// Whether a topic name matches a pattern.
pub(crate) fn matches_pattern(pattern: &str, name: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(mut rest) = name.strip_prefix(parts.next().unwrap_or_default()) else {
        return false;
    };
    let Some(last) = parts.next_back() else {
        return rest.is_empty();
    };
    for part in parts {
        // The earliest match leaves the most text for the remaining parts.
        match rest.find(part) {
            Some(at) => rest = &rest[at + part.len()..],
            None => return false,
        }
    }
    rest.ends_with(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_names() {
        for (pattern, fitting, other) in [
            ("orders", "orders", "orders2"),
            ("orders-*", "orders-", "orders"),
            ("*-eu", "a-eu", "a-eu2"),
            ("a*b*c", "abxbc", "acb"),
            ("*a*a", "aa", "a"),
            ("*.a.*", "x.a.y", "x.ay"),
        ] {
            assert!(matches_pattern(pattern, fitting), "{pattern} {fitting}");
            assert!(!matches_pattern(pattern, other), "{pattern} {other}");
        }
        assert!(
            matches_pattern("*", "") && matches_pattern("**", "x") && !matches_pattern("", "x")
        );
    }

    #[test]
    fn excluded_topics_are_not_copied() {
        let mut options = Options {
            exclude: vec!["tmp-*".to_owned()],
            ..Options::default()
        };
        assert!(options.includes("__users-own", false) && !options.includes("tmp-1", false));
        assert!(!options.includes("__consumer_offsets", true));
        options.topics = vec!["tmp-1".to_owned(), "a*".to_owned()];
        assert!(options.includes("ab", false) && !options.includes("b", false));
        assert!(!options.includes("tmp-1", false));
    }
}
