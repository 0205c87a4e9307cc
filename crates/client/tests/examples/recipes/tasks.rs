use std::time::Duration;
use timberline_client::{
    Client, Committer, ConsumedRecord, GroupOptions, ListenerFuture, OffsetCommit, RebalanceListener, Revocation,
};
use tokio::sync::{mpsc, oneshot};

enum Step {
    Task(tokio::task::JoinHandle<anyhow::Result<OffsetCommit>>),
    /// Dropped when all earlier tasks have ended.
    Drain(oneshot::Sender<()>),
}

/// Commits in the order of the records, and stops at the first task that fails.
async fn commit_in_order(mut steps: mpsc::Receiver<Step>, committer: Committer) -> anyhow::Result<()> {
    while let Some(step) = steps.recv().await {
        match step {
            Step::Task(task) => drop(committer.commit_async([task.await??])),
            Step::Drain(done) => drop(done),
        }
    }
    Ok(())
}

struct WaitForTasks(mpsc::Sender<Step>);

impl RebalanceListener for WaitForTasks {
    fn revoked<'a>(&'a self, _: &'a Revocation) -> ListenerFuture<'a> {
        Box::pin(async {
            let (done, drained) = oneshot::channel();
            let _ = self.0.send(Step::Drain(done)).await;
            let _ = drained.await;
        })
    }
}

async fn bill(client: &Client, stop: impl Future) -> anyhow::Result<()> {
    let (queue, steps) = mpsc::channel(64);
    let options = GroupOptions::new("billing").topics(["orders"]).auto_commit(None).leave_timeout(Duration::from_secs(30));
    let mut consumer = client.group_consumer_with(options, WaitForTasks(queue.clone())).await?;
    let committing = tokio::spawn(commit_in_order(steps, consumer.committer()));
    let mut stop = std::pin::pin!(stop);
    loop {
        let record = tokio::select! {
            record = consumer.recv() => record?,
            _ = &mut stop => break,
            () = queue.closed() => break,
        };
        let next = OffsetCommit::after(&record);
        let task = tokio::spawn(async { charge(record).await.map(|()| next) });
        let _ = queue.send(Step::Task(task)).await;
    }
    consumer.close().await?;
    drop(queue);
    committing.await?
}
