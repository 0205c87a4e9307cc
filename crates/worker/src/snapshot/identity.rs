//! `job.json` records which job owns a snapshot location, so that no job reads or deletes another's
//! files.

use object_store::{ObjectStoreExt, PutMode};
use serde::{Deserialize, Serialize};

use super::store::{failed, request};
use crate::error::{Error, Result};
use crate::options::Options;

const NAME: &str = "job.json";
/// Maximum attempts to read or create `job.json`. Workers that start together race to create the
/// file.
const ATTEMPTS: usize = 3;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) job: String,
    pub(crate) topic: String,
    /// The topic ID, which differs between clusters and changes when the topic is recreated.
    pub(crate) topic_id: String,
    pub(crate) partitions: usize,
}

impl Identity {
    /// Claims an unused location for this job, or verifies that the job owns it.
    pub(crate) async fn establish(&self, options: &Options) -> Result<()> {
        let (store, timeout) = (&options.snapshots, options.store_timeout);
        let path = store.prefix.clone().join(NAME);
        let mut failure = failed(&path, "the bucket or directory does not exist");
        for _ in 0..ATTEMPTS {
            let get = async { store.objects.get(&path).await?.bytes().await };
            let mode = match request(&path, timeout, get).await? {
                None => PutMode::Create,
                Some(bytes) => {
                    let found =
                        serde_json::from_slice(&bytes).map_err(|_| Error::SnapshotDamaged {
                            path: path.to_string(),
                            problem: "cannot be parsed",
                        })?;
                    if *self == found {
                        return Ok(());
                    }
                    self.may_replace(&found, options.accept_added_partitions)?;
                    PutMode::Overwrite
                }
            };
            let bytes = serde_json::to_vec_pretty(self).map_err(|cause| failed(&path, cause))?;
            let put = store.objects.put_opts(&path, bytes.into(), mode.into());
            match request(&path, timeout, put).await {
                Ok(Some(_)) => return Ok(()),
                Ok(None) => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    fn may_replace(&self, found: &Identity, accepts_partitions: bool) -> Result<()> {
        let Identity {
            job,
            topic,
            topic_id,
            partitions,
        } = found;
        let difference = if *job != self.job {
            format!("they belong to the job {job:?}. Give each job its own location")
        } else if *topic_id != self.topic_id {
            format!(
                "they hold the state of the topic {topic} with ID {topic_id}, not of {} with ID {}. Choose an empty location",
                self.topic, self.topic_id
            )
        } else if !accepts_partitions {
            format!(
                "they hold the state of {partitions} partitions, and with {} some keys no longer map to the partition that has their state. Set `accept_added_partitions` if the job can tolerate that",
                self.partitions
            )
        } else {
            return Ok(());
        };
        Err(Error::Incompatible(difference))
    }
}
