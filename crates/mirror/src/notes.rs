//! Passes notes from the concurrent copies of a pass to the caller's callback.
//!
//! A copy waits for the report before it writes past missing records. If the mirror were killed in
//! between, its next run would start after the gap and never report it.

use tokio::sync::{mpsc, oneshot};

/// Lets a copy wait until its notes have been reported.
pub(crate) struct NoteSender(mpsc::Sender<(Vec<String>, oneshot::Sender<()>)>);

impl NoteSender {
    pub(crate) async fn report(&self, notes: Vec<String>) {
        let (reported, confirmation) = oneshot::channel();
        if !notes.is_empty() && self.0.send((notes, reported)).await.is_ok() {
            let _ = confirmation.await;
        }
    }
}

/// Runs `work`, and calls `report` for each note that it sends.
pub(crate) async fn while_reporting<T, F: Future<Output = T>>(
    work: impl FnOnce(NoteSender) -> F,
    mut report: impl FnMut(&str),
) -> T {
    let (sender, mut receiver) = mpsc::channel(1);
    let mut work = std::pin::pin!(work(NoteSender(sender)));
    loop {
        tokio::select! {
            result = &mut work => return result,
            Some((notes, reported)) = receiver.recv() => {
                notes.iter().for_each(|note| report(note));
                let _ = reported.send(());
            }
        }
    }
}
