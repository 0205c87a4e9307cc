//! The nearest valid name to a misspelt one.

/// Returns the candidate with the smallest edit distance to `name`, if `name` is plausibly a
/// misspelling of it.
pub fn nearest<'a>(name: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    /// Longer names are not compared, because the comparison takes quadratic time and names are
    /// untrusted input.
    const NAME_LEN_MAX: usize = 128;
    if name.len() > NAME_LEN_MAX {
        return None;
    }
    candidates
        .map(|candidate| (strsim::levenshtein(name, candidate), candidate))
        .min()
        .filter(|(edits, candidate)| *edits <= candidate.len().max(name.len()) / 2)
        .map(|(_, candidate)| candidate)
}
