//! Postponed jobs and retention, whether the record is on the disk or only in the store.

use std::time::Duration;

use timberline_client::Reason;

use super::Tiered;
use crate::scenarios::queues::{connect, next, worker};

async fn postpone(is_evicted: bool) {
    const MINUTE: Duration = Duration::from_secs(60);
    let site = Tiered::start(1, |_| ()).await;
    site.create(1, 1).await;
    site.set(&[("retention.ms", "600000")]).await.unwrap();
    site.write(0, 0..2).await;
    let worker = worker(&connect(&site.cluster).await, "q").await;
    let jobs = (next(&worker).await, next(&worker).await);
    if is_evicted {
        site.write(0, 2..5).await;
        tokio::time::sleep(Duration::from_secs(8)).await;
        site.write(0, 5..7).await;
        site.evicted(5).await;
    }
    jobs.0.retry_in(8 * MINUTE).await.unwrap();
    assert_eq!(
        jobs.1.retry_in(9 * MINUTE).await.unwrap_err().reason(),
        Some(Reason::InvalidArgument)
    );
    site.set(&[("retention.ms", "15000")]).await.unwrap();
    loop {
        match next(&worker).await {
            job if job.offset == 0 => return assert_eq!(job.delivery_count, 2),
            job => job.accept().await.unwrap(),
        }
    }
}

#[apply(scenario!)]
async fn a_local_job_returns_before_retention_deletes_it() {
    postpone(false).await;
}

#[apply(scenario!)]
async fn an_evicted_job_returns_before_retention_deletes_it() {
    postpone(true).await;
}
