//! The outcomes of a call's items.
//!
//! In the API, a result without an error is a success, so a default result is one too. Calls that
//! decide their items out of order collect the outcomes here, and build the results last.

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::ItemError;

/// One outcome for each item, in request order. An item that is never decided has failed.
pub(super) struct Outcomes<T>(Vec<Option<Result<T, ItemError>>>);

impl<T> Outcomes<T> {
    pub(super) fn new(items: usize) -> Outcomes<T> {
        Outcomes((0..items).map(|_| None).collect())
    }

    /// Decides the items at `indexes`, in order. Surplus indexes remain undecided.
    pub(super) fn set(
        &mut self,
        indexes: &[usize],
        outcomes: impl IntoIterator<Item = Result<T, ItemError>>,
    ) {
        for (&index, outcome) in indexes.iter().zip(outcomes) {
            self.0[index] = Some(outcome);
        }
    }

    pub(super) fn fail(&mut self, indexes: &[usize], error: &ApiError) {
        self.set(indexes, std::iter::repeat(error.to_item()).map(Err));
    }

    pub(super) fn finish(self) -> impl Iterator<Item = Result<T, ItemError>> {
        let outcomes = self.0.into_iter();
        outcomes.map(|outcome| outcome.unwrap_or_else(|| Err(undecided().to_item())))
    }
}

/// The error of an item for which no result was reported.
pub(super) fn undecided() -> ApiError {
    ApiError::new(
        Reason::Internal,
        "the item has no result, so its outcome is unknown",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_without_an_outcome_fail() {
        let mut outcomes = Outcomes::new(4);
        outcomes.set(&[2, 0], [Ok(7)]);
        outcomes.fail(&[3], &ApiError::new(Reason::Overloaded, "busy"));
        let reason = |error| ApiError::from_item(&error).reason.unwrap();
        let found = Vec::from_iter(outcomes.finish().map(|outcome| outcome.map_err(reason)));
        let internal = Err(Reason::Internal);
        assert_eq!(found, [internal, internal, Ok(7), Err(Reason::Overloaded)]);
    }
}
