//! Tries every operation that a broker needs, and names the permission that a denied one lacks.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::Instant;

use super::Store;
use super::identity::{Identified, Proof};
use super::open::{Kind, Location};
use super::service::Service;
use crate::error::{Error, Result};

/// The smallest part that S3 and Google accept, unless it is the last.
const PART_BYTES: usize = 5 << 20;
/// Google permits one change of an object per second.
const GOOGLE_PAUSE: Duration = Duration::from_millis(1100);
/// Maximum number of objects whose deletion a later verification tries again.
const LEFTOVERS_MAX: usize = 256;
const CONTENT: &[u8] = b"`timberline verify store` wrote this object. It can be deleted.\n";
/// Parts of the errors with which stores deny an operation to a valid user, in lower case.
const DENIED: [&str; 4] = [
    "denied",
    "permission",
    "authorizationfailure",
    "accesscontrol",
];

/// What a check needs from the store.
#[derive(Clone, Copy)]
enum Access {
    Read,
    Write,
    Overwrite,
    WriteParts,
    Abort,
    List,
    Delete,
}

/// The provider's name for an access.
fn permission(location: &Location, access: Access, error: &str) -> &'static str {
    use Access::{Abort, Delete, List, Overwrite, Read, Write, WriteParts};
    match (location.kind(), access) {
        (Some(Kind::S3), Read) if error.contains("kms") => "kms:Decrypt",
        (Some(Kind::S3), _) if error.contains("kms") => "kms:GenerateDataKey and kms:Decrypt",
        (Some(Kind::S3), Read) => "s3:GetObject",
        (Some(Kind::S3), Write | Overwrite | WriteParts) => "s3:PutObject",
        (Some(Kind::S3), Abort) => "s3:AbortMultipartUpload",
        (Some(Kind::S3), List) => "s3:ListBucket",
        (Some(Kind::S3), Delete) => "s3:DeleteObject",
        (Some(Kind::Azure), Read) => "blobs/read (r in a SAS token)",
        (Some(Kind::Azure), Write | Overwrite | WriteParts | Abort) => {
            "blobs/write (w in a SAS token)"
        }
        (Some(Kind::Azure), List) => "blobs/read (l in a SAS token)",
        (Some(Kind::Azure), Delete) => "blobs/delete (d in a SAS token)",
        (Some(Kind::Google), Read) => "storage.objects.get",
        (Some(Kind::Google), Write) => "storage.objects.create",
        (Some(Kind::Google), WriteParts) => "storage.multipartUploads.create",
        (Some(Kind::Google), Abort) => "storage.multipartUploads.abort",
        (Some(Kind::Google), List) => "storage.objects.list",
        (Some(Kind::Google), Overwrite | Delete) => "storage.objects.delete",
        (_, Read | List) => "read access for the broker's user",
        _ => "write access for the broker's user",
    }
}

/// The result of one check.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Check {
    /// What was tried.
    pub name: &'static str,
    /// Why it failed.
    pub error: Option<String>,
    /// The permission that is missing, if the store denied the operation.
    pub permission: Option<&'static str>,
}

/// One broker's checks. Those that depend on a failed one are omitted.
pub struct Checker<'a> {
    location: &'a Location,
    identified: &'a Identified,
    deadline: Instant,
    checks: Vec<Check>,
}

fn require(holds: bool, problem: &str) -> Result<()> {
    holds.ok_or_else(|| Error::Unavailable(problem.to_owned()))
}

async fn put(service: &Service, name: &str, parts: Vec<Bytes>) -> Result<()> {
    service.put(name, stream::iter(parts).map(Ok).boxed()).await
}

/// Requires that an object has [`CONTENT`] at a position.
async fn read(service: &Service, name: &str, pos: Option<u64>) -> Result<()> {
    let range = pos.map(|pos| pos..pos + CONTENT.len() as u64);
    let chunks: Vec<_> = service.get(name, range).await?.try_collect().await?;
    require(chunks.concat() == CONTENT, "the store returned other bytes")
}

impl<'a> Checker<'a> {
    /// All checks end within `timeout`.
    pub fn new(location: &'a Location, identified: &'a Identified, timeout: Duration) -> Self {
        Checker {
            location,
            identified,
            deadline: Instant::now() + timeout,
            checks: Vec::new(),
        }
    }

    /// Returns whether the check passed.
    async fn run(
        &mut self,
        name: &'static str,
        access: Access,
        work: impl Future<Output = Result<()>>,
    ) -> bool {
        if Instant::now() >= self.deadline && self.checks.iter().any(|at| at.error.is_some()) {
            return false;
        }
        let error = match tokio::time::timeout_at(self.deadline, work).await {
            Ok(result) => result.err().map(|error| error.to_string()),
            Err(_) => Some("the store did not respond in time".to_owned()),
        };
        let denial = error.as_ref().map(|error| error.to_lowercase());
        let denial = denial.filter(|error| DENIED.iter().any(|part| error.contains(part)));
        let has_passed = error.is_none();
        self.checks.push(Check {
            name,
            error,
            permission: denial.map(|error| permission(self.location, access, &error)),
        });
        has_passed
    }

    async fn await_rate_limit(&self) {
        if self.location.kind() == Some(Kind::Google) {
            tokio::time::sleep(GOOGLE_PAUSE).await;
        }
    }

    /// Tries all operations but deletion, on objects whose names start with `name`. Writes nothing
    /// unless the location is the cluster's store, or the cluster has none yet.
    pub async fn try_operations(mut self, name: &str) -> Vec<Check> {
        let (identified, service) = (self.identified, self.identified.service());
        let directory = name.rsplit_once('/').map_or("", |(directory, _)| directory);
        let is_store = self
            .run("identity", Access::Read, identified.confirm())
            .await;
        if !is_store && !matches!(identified.proof(), Proof::Unmarked(_)) {
            return self.checks;
        }
        // Without an identity, the error is that of writing the marker, which the other checks repeat.
        self.checks.iter_mut().for_each(|at| at.permission = None);
        let written = put(service, name, vec![CONTENT.into()]);
        let is_written = self.run("write", Access::Write, written).await;
        let listing = async {
            let listed: Vec<_> = service.list(directory).try_collect().await?;
            let is_listed = !is_written || listed.iter().any(|object| object.name == name);
            require(is_listed, "a listing omits an object that was just written")?;
            service.directories("").await.map(drop)
        };
        self.run("list", Access::List, listing).await;
        if !is_written {
            return self.checks;
        }
        let is_read = self
            .run("read", Access::Read, read(service, name, None))
            .await;
        let large = format!("{name}.parts");
        if is_read {
            let missing = async { require(!identified.has(&large).await?, "it exists") };
            self.run("read of a missing object", Access::List, missing)
                .await;
        }
        self.await_rate_limit().await;
        let written = put(service, name, vec![CONTENT.into()]);
        self.run("overwrite", Access::Overwrite, written).await;
        let parts = vec![vec![0; PART_BYTES].into(), CONTENT.into()];
        let uploaded = put(service, &large, parts);
        if self
            .run("multipart upload", Access::WriteParts, uploaded)
            .await
        {
            if is_read {
                let range = read(service, &large, Some(PART_BYTES as u64));
                self.run("read of a range", Access::Read, range).await;
            }
            let aborted = async {
                let name = format!("{name}.aborted");
                let mut upload = service.begin_upload(&name).await?;
                service.abort_upload(&name, &mut *upload).await
            };
            self.run("abort of an upload", Access::Abort, aborted).await;
        }
        self.checks
    }

    /// Deletes the objects that [`Checker::try_operations`] has written.
    pub async fn try_deletion(mut self, name: &str) -> Vec<Check> {
        self.await_rate_limit().await;
        let identified = self.identified;
        let deleted = async {
            let mut names = vec![name.to_owned(), format!("{name}.parts")];
            names.extend(identified.leftovers.lock().drain(..).take(LEFTOVERS_MAX));
            let deleted = identified.service().delete(names.clone()).await;
            deleted.inspect_err(|_| identified.leftovers.lock().extend(names))?;
            let remains = matches!(identified.has(name).await, Ok(true));
            require(!remains, "an object remains after its deletion")
        };
        self.run("delete", Access::Delete, deleted).await;
        self.checks
    }
}
