//! The total lag of a consumer group, for the metrics, the console and the CLI.
//!
//! The broker does not know where a consumer starts without a committed offset. Counting from the
//! log start would show a consumer that has started at the end as far behind.

/// The sum over the partitions that have a committed offset. Without any, the total is unknown.
#[derive(Clone, Copy, Debug)]
pub struct TotalLag {
    known: Option<i64>,
    is_complete: bool,
}

impl TotalLag {
    /// Adds the partitions' lags, of which some may be unknown. `has_others` says that the group also
    /// has partitions that are not listed.
    pub fn of(lags: impl IntoIterator<Item = Option<i64>>, has_others: bool) -> TotalLag {
        let mut total = TotalLag {
            known: None,
            is_complete: !has_others,
        };
        for lag in lags {
            match lag {
                Some(lag) => *total.known.get_or_insert(0) += lag,
                None => total.is_complete = false,
            }
        }
        total
    }

    /// The total, if every lag is known.
    pub fn exact(self) -> Option<i64> {
        self.known.filter(|_| self.is_complete)
    }

    /// The sum of the known lags. It is 0 only if the total is.
    pub fn at_least(self) -> Option<i64> {
        self.known.filter(|known| *known > 0 || self.is_complete)
    }
}

#[cfg(test)]
mod tests {
    use super::TotalLag;

    #[test]
    fn an_unknown_lag_never_counts_as_zero() {
        for (lags, has_others, exact, at_least) in [
            (&[][..], false, None, None),
            (&[Some(0), Some(0)], false, Some(0), Some(0)),
            (&[Some(2), Some(3)], false, Some(5), Some(5)),
            (&[Some(2), None], false, None, Some(2)),
            (&[Some(0), None], false, None, None),
            (&[Some(2)], true, None, Some(2)),
            (&[Some(0)], true, None, None),
        ] {
            let total = TotalLag::of(lags.iter().copied(), has_others);
            assert_eq!(
                (total.exact(), total.at_least()),
                (exact, at_least),
                "{lags:?}"
            );
        }
    }
}
