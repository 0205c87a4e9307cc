//! The pages of metrics, for whoever asks: one is made at a time, and all who asked before it was begun get the same text.
//!
//! - `scrape`, `detailed`, `kafka`: the pages. `text`: the format. `process`: of the process. `replicas`: how far followers are.
//! - `groups`: lag of groups, looked up beside the scrapes.
//!
//! What is only looked at (partitions, disk, process) is read when somebody scrapes. A value that is not known is left out.

mod compaction;
mod detailed;
mod groups;
mod kafka;
mod process;
mod replicas;
mod scrape;
mod text;

use std::sync::Arc;

use bytes::Bytes;

use crate::coordinators::Coordinators;
use crate::core::Core;
use crate::transactions::Transactions;

use groups::GroupFigures;

/// Makes one page.
type Render = fn(&Pages) -> String;

/// One page's texts.
#[derive(Default)]
struct Slot {
    /// Counts those that were begun.
    begun: u64,
    /// The one begun last; `None` until it is made.
    last: Option<Bytes>,
}

/// The pages of one broker.
pub(crate) struct Pages {
    core: Arc<Core>,
    coordinators: Arc<Coordinators>,
    transactions: Arc<Transactions>,
    /// What is known of groups.
    pub(crate) figures: Arc<GroupFigures>,
    turns: Turns,
}

/// Who makes a page, and who takes one that is made.
#[derive(Default)]
struct Turns {
    /// Held while a page is made, whichever it is, and whether or not somebody still waits for it.
    turn: Arc<tokio::sync::Mutex<()>>,
    slots: Arc<parking_lot::Mutex<[Slot; 4]>>,
}

/// Which page.
#[derive(Clone, Copy)]
pub enum Which {
    /// `/metrics`
    Broker,
    /// The same without names of groups.
    Nameless,
    /// `/metrics/detailed`
    Detailed,
    /// `/metrics/kafka`
    Kafka,
}

impl Which {
    fn render(self) -> Render {
        match self {
            Which::Broker => scrape::scrape,
            Which::Nameless => scrape::nameless,
            Which::Detailed => detailed::detailed,
            Which::Kafka => kafka::kafka,
        }
    }
}

impl Pages {
    pub(crate) fn new(
        coordinators: &Arc<Coordinators>,
        transactions: &Arc<Transactions>,
    ) -> Arc<Pages> {
        Arc::new(Pages {
            core: Arc::clone(&coordinators.core),
            coordinators: Arc::clone(coordinators),
            transactions: Arc::clone(transactions),
            figures: GroupFigures::new(coordinators),
            turns: Turns::default(),
        })
    }

    /// A page that was begun after this call was. `None`: the broker stops.
    pub(crate) async fn get(self: &Arc<Self>, which: Which) -> Option<Bytes> {
        let (render, pages) = (which.render(), Arc::clone(self));
        let make = move || render(&pages);
        self.turns.get(which, make).await
    }
}

impl Turns {
    async fn get(
        &self,
        which: Which,
        make: impl FnOnce() -> String + Send + 'static,
    ) -> Option<Bytes> {
        let at = which as usize;
        let begun = self.slots.lock()[at].begun;
        let turn = Arc::clone(&self.turn).lock_owned().await;
        {
            let slot = &mut self.slots.lock()[at];
            if slot.begun > begun
                && let Some(text) = &slot.last
            {
                return Some(text.clone());
            }
            slot.begun += 1;
            slot.last = None;
        }
        let slots = Arc::clone(&self.slots);
        let work = tokio::task::spawn_blocking(move || {
            let text = Bytes::from(make());
            slots.lock()[at].last = Some(text.clone());
            drop(turn);
            text
        });
        work.await.ok()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_hundred_scrapes_at_once_make_two_pages_one_after_the_other() {
        let pages = Arc::new(Turns::default());
        let (made, at_once) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let scrapes = (0..100).map(|_| {
            let (pages, made, at_once) =
                (Arc::clone(&pages), Arc::clone(&made), Arc::clone(&at_once));
            tokio::spawn(async move {
                let make = move || {
                    assert_eq!(at_once.fetch_add(1, Ordering::SeqCst), 0, "one at a time");
                    std::thread::sleep(Duration::from_millis(200));
                    at_once.fetch_sub(1, Ordering::SeqCst);
                    made.fetch_add(1, Ordering::SeqCst).to_string()
                };
                pages.get(Which::Broker, make).await.unwrap()
            })
        });
        let texts = futures::future::join_all(scrapes.collect::<Vec<_>>()).await;
        assert!(texts.into_iter().all(|text| text.unwrap().len() == 1));
        let made = made.load(Ordering::SeqCst);
        assert!(
            (1..=3).contains(&made),
            "{made} pages for a hundred scrapes"
        );
    }

    #[tokio::test]
    async fn who_asks_later_gets_a_later_page() {
        let pages = Turns::default();
        for n in 0..3 {
            let text = pages.get(Which::Kafka, move || n.to_string()).await;
            assert_eq!(text.unwrap(), n.to_string());
        }
    }

    #[tokio::test]
    async fn a_page_that_fails_is_made_again() {
        let pages = Turns::default();
        let failed = pages.get(Which::Broker, || panic!("on purpose")).await;
        assert!(failed.is_none());
        let text = pages.get(Which::Broker, || "x".to_owned()).await;
        assert_eq!(text.unwrap(), "x");
    }
}
