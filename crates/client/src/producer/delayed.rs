//! Sends records through the delay topics of their topics.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;

use super::{Delivery, Producer, ProducerRecord};
use crate::admin::delays::DELIVER_AT_HEADER;
use crate::error::Result;

const CACHE_TIME: Duration = Duration::from_secs(5);

/// The delay topic of each recently used topic, and when it was found.
pub(super) type DelayTopics = Mutex<HashMap<Arc<str>, (Arc<str>, Instant)>>;

impl Producer {
    /// Like [`send`](Self::send), but the record appears in its topic only at `time`. The
    /// [`Delivery`] resolves once the record is stored, and has its position in the delay topic.
    ///
    /// # Errors
    /// Also `INVALID_ARGUMENT` before [`Admin::enable_delays`](crate::Admin::enable_delays).
    pub async fn send_at(&self, record: ProducerRecord, time: SystemTime) -> Result<Delivery> {
        self.send(self.delayed(record, time).await?).await
    }

    /// Like [`send_at`](Self::send_at), with a delay by this host's clock.
    ///
    /// # Errors
    /// See [`send_at`](Self::send_at).
    pub async fn send_after(&self, record: ProducerRecord, delay: Duration) -> Result<Delivery> {
        // The broker rejects a delay of this size too.
        self.send_at(
            record,
            timberline_runtime::wall_time() + delay.min(Duration::from_secs(u32::MAX.into())),
        )
        .await
    }

    pub(crate) async fn delayed(
        &self,
        mut record: ProducerRecord,
        time: SystemTime,
    ) -> Result<ProducerRecord> {
        let known = self.handle.delay_topics.lock().get(&record.topic).cloned();
        record.topic = match known.filter(|(_, at)| at.elapsed() < CACHE_TIME) {
            Some((name, _)) => name,
            None => {
                let name = Arc::<str>::from(
                    self.shared()
                        .client
                        .admin()
                        .find_delay_topic(&record.topic)
                        .await?
                        .name,
                );
                let mut cache = self.handle.delay_topics.lock();
                cache.retain(|_, (_, at)| at.elapsed() < CACHE_TIME);
                cache.insert(record.topic, (Arc::clone(&name), Instant::now()));
                name
            }
        };
        let ms = time
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_nanos()
            .div_ceil(1_000_000);
        record.headers.retain(|(name, _)| name != DELIVER_AT_HEADER);
        Ok(record.with_header(DELIVER_AT_HEADER, Some(ms.to_string().into())))
    }
}
