//! Fills a share partition's cache. Local and evicted records are read independently, so that a store
//! that fails or hangs does not delay the records on the disk.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use tokio::time::timeout;

use super::BACKOFF;
use super::partition::{SharePartition, Source};
use super::read::with_log;

/// Local records overtake evicted ones once a read from the store has taken this long.
const SLOW_READ: Duration = Duration::from_secs(2);

pub(super) async fn fill(share: &SharePartition, source: Source) -> Infallible {
    let (mut backoff, index) = (BACKOFF, source as usize);
    let postpone_below = |floor| {
        if source == Source::Store {
            share.edit(|inner, _| inner.delivery.postpone_below(floor));
        }
    };
    loop {
        let local_start = share.partition.log.segments().local_start();
        let wanted = {
            let mut inner = share.inner.lock();
            if inner.to_read[index].is_none() {
                inner.read_problems[index] = None;
            }
            inner.to_read[index].map(|offset| {
                let (hole, bounds) = (
                    inner.cache.hole_around(offset),
                    share.bounds(&inner.delivery),
                );
                let within = hole.start..hole.end.min(bounds.end);
                (offset, within, inner.delivery.settings().read_committed)
            })
        };
        let Some((offset, within, hides_aborted)) =
            wanted.filter(|(at, within, _)| within.contains(at))
        else {
            postpone_below(0);
            share.readers[index].notified().await;
            continue;
        };
        let mut read = pin!(with_log(share, move |log| log.span(
            offset,
            within,
            hides_aborted
        )));
        let span = match timeout(SLOW_READ, &mut read).await {
            Ok(span) => span,
            Err(_) => {
                postpone_below(local_start);
                read.await
            }
        };
        let has_failed = span.is_err();
        share.edit(|inner, _| match span {
            Ok(span) => {
                inner.read_problems[index] = None;
                if source == Source::Store {
                    inner.delivery.postpone_below(0);
                }
                if inner.delivery.settings().read_committed == hides_aborted {
                    inner.cache.insert(span, &inner.delivery);
                }
            }
            Err(error) => {
                inner.read_problems[index] =
                    Some(format!("cannot read offset {offset}: {}", error.message));
            }
        });
        if has_failed {
            postpone_below(local_start);
            backoff.wait().await;
        } else {
            backoff.reset();
        }
    }
}
