//! Serves the items of a request together, so that they share round trips and syncs.

use std::collections::HashSet;
use std::hash::Hash;

use futures::stream::{self, StreamExt};

/// The most reads of one request that run at a time.
const READS_MAX: usize = 512;
/// The most changes of one request that run at a time.
const CHANGES_MAX: usize = 64;

/// Runs reads concurrently. The results are in the order of the items.
pub(super) fn read_each<T, F: Future>(
    items: Vec<T>,
    read: impl FnMut(T) -> F,
) -> impl Future<Output = Vec<F::Output>> {
    stream::iter(items).map(read).buffered(READS_MAX).collect()
}

/// Completes the results of a read of many groups. `read` serves the groups that have none.
pub(super) async fn fill_missing<T, F: Future<Output = T>>(
    mut results: Vec<Option<T>>,
    read: impl FnMut(usize) -> F,
) -> impl Iterator<Item = T> {
    let missing = (0..results.len())
        .filter(|at| results[*at].is_none())
        .collect();
    let found = read_each(missing, read).await;
    for (result, found) in results
        .iter_mut()
        .filter(|result| result.is_none())
        .zip(found)
    {
        *result = Some(found);
    }
    results.into_iter().flatten()
}

/// Runs changes concurrently, or in order if two have the same target. The results are in the order of the items.
pub(super) fn change_each<T, K: Hash + Eq, F: Future>(
    items: Vec<T>,
    target: impl Fn(&T) -> K,
    change: impl FnMut(T) -> F,
) -> impl Future<Output = Vec<F::Output>> {
    let width = match items.iter().map(target).collect::<HashSet<K>>().len() == items.len() {
        true => CHANGES_MAX,
        false => 1,
    };
    stream::iter(items).map(change).buffered(width).collect()
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test]
    async fn changes_overlap_unless_they_share_a_target() {
        for (items, expected) in [([1, 2], [1, 2, -1, -2]), ([1, 1], [1, -1, 1, -1])] {
            let steps = &RefCell::new(Vec::new());
            let change = |item: i32| async move {
                steps.borrow_mut().push(item);
                tokio::time::sleep(std::time::Duration::from_millis(10 * item as u64)).await;
                steps.borrow_mut().push(-item);
                item
            };
            assert_eq!(
                change_each(items.to_vec(), |item| *item, change).await,
                items
            );
            assert_eq!(steps.take(), expected);
        }
    }
}
