//! The difference between two encodings of producer state.
//!
//! A delta is a series of steps. Each appends new bytes, skips some of the old encoding and copies
//! some of it. The result is therefore never larger than the two inputs together.

use std::ops::Range;

use super::encoding::spans;
use crate::format::codec::{Malformed, Put, Reader};

pub(crate) fn encode(old: &[u8], new: &[u8]) -> Vec<u8> {
    // Runs of unchanged producers, as ranges of `old` and of `new`.
    let mut runs: Vec<(Range<usize>, Range<usize>)> = Vec::new();
    let mut known = spans(old).peekable();
    for (id, span) in spans(new) {
        while known.next_if(|(other, _)| *other < id).is_some() {}
        let Some((_, same)) = known.next_if(|(_, at)| old[at.clone()] == new[span.clone()]) else {
            continue;
        };
        match runs.last_mut() {
            Some((from, to)) if (from.end, to.end) == (same.start, span.start) => {
                (from.end, to.end) = (same.end, span.end);
            }
            _ => runs.push((same, span)),
        }
    }
    runs.push((old.len()..old.len(), new.len()..new.len()));
    let (mut out, mut old_at, mut new_at) = (Vec::new(), 0, 0);
    for (from, to) in runs {
        out.blob(&new[new_at..to.start]);
        out.u32((from.start - old_at) as u32);
        out.u32(from.len() as u32);
        (old_at, new_at) = (from.end, to.end);
    }
    out
}

pub(crate) fn apply(old: &[u8], delta: &[u8]) -> Result<Vec<u8>, Malformed> {
    let mut new = Vec::with_capacity(old.len());
    let (mut old, mut delta) = (Reader::new(old), Reader::new(delta));
    while !delta.is_empty() {
        new.raw(delta.blob()?);
        old.raw(delta.u32()? as usize)?;
        new.raw(old.raw(delta.u32()? as usize)?);
    }
    Ok(new)
}
