//! Reads a backup directly from its store, which is all that is left after a cluster is lost.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use timberline_client::v1::{
    BackupDamage, ListRestorePointsResponse, RestorePoint, VerifyRestorePointResponse,
};
use timberline_client::{PointChoice, Reason};
use timberline_tier::backup::{Archive, Choice, Cursor, PointList, PointStatus};
use timberline_tier::{Credentials, Error, Location, ServiceOptions};

use crate::failure::Failure;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum CredentialsArg {
    /// AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, AZURE_STORAGE_ACCOUNT_KEY, or
    /// GOOGLE_APPLICATION_CREDENTIALS.
    Environment,
    /// The token in AWS_WEB_IDENTITY_TOKEN_FILE or AZURE_FEDERATED_TOKEN_FILE.
    WebIdentity,
    /// The metadata service of the container or the instance.
    Instance,
}

/// Access to the store at a URL, as in the broker's `tier` section.
#[derive(Debug, Args)]
#[command(next_help_heading = "Store")]
pub(crate) struct StoreArgs {
    /// http://HOST:PORT or https://HOST:PORT of a compatible service [default: the provider's].
    #[arg(long, value_name = "URL", env = "TIMBERLINE_TIER__ENDPOINT")]
    endpoint: Option<String>,
    /// The S3 region.
    #[arg(long, default_value = "us-east-1", env = "TIMBERLINE_TIER__REGION")]
    region: String,
    /// The Azure storage account [default: AZURE_STORAGE_ACCOUNT_NAME].
    #[arg(long, value_name = "NAME", env = "TIMBERLINE_TIER__ACCOUNT")]
    account: Option<String>,
    /// Address the S3 bucket as a subdomain of the endpoint.
    #[arg(long, env = "TIMBERLINE_TIER__VIRTUAL_HOSTED")]
    virtual_hosted: bool,
    /// The source of the credentials.
    #[arg(long, value_enum, default_value = "environment", value_name = "SOURCE")]
    credentials: CredentialsArg,
    /// Read the credentials from this file instead.
    #[arg(long, value_name = "FILE", conflicts_with = "credentials")]
    credentials_file: Option<PathBuf>,
}

/// A relative path is taken as a local directory.
pub(crate) fn absolute_url(url: &str) -> String {
    let path = std::path::absolute(url)
        .ok()
        .filter(|_| !url.contains("://"));
    path.map_or_else(|| url.to_owned(), |path| path.display().to_string())
}

fn failure(error: Error) -> Failure {
    let reason = match error {
        Error::NoPoint(_) => Reason::NoRestorePoint,
        _ => Reason::TierUnavailable,
    };
    let next = "Check the URL, --endpoint and the credentials.";
    Failure::failed(error.to_string())
        .reason(reason.as_str())
        .next(next)
}

impl StoreArgs {
    /// The same access as `SECTION.KEY=VALUE` settings of a broker.
    pub(crate) fn settings(&self) -> Vec<String> {
        let kind = match (&self.credentials_file, self.credentials) {
            (Some(_), _) => "file",
            (None, CredentialsArg::Environment) => "environment",
            (None, CredentialsArg::WebIdentity) => "web-identity",
            (None, CredentialsArg::Instance) => "instance",
        };
        let mut settings = vec![
            format!("tier.region={}", self.region),
            format!("tier.credentials={kind}"),
            format!("tier.virtual_hosted={}", self.virtual_hosted),
        ];
        settings.extend(
            self.account
                .iter()
                .map(|name| format!("tier.account={name}")),
        );
        settings.extend(
            self.endpoint
                .iter()
                .map(|url| format!("tier.endpoint={url}")),
        );
        let file = self.credentials_file.iter().flat_map(std::path::absolute);
        settings.extend(file.map(|path| format!("tier.credentials_file={}", path.display())));
        settings
    }

    pub(crate) async fn open(&self, url: &str) -> Result<Backup, Failure> {
        let location = Location {
            endpoint: self.endpoint.clone().unwrap_or_default(),
            region: self.region.clone(),
            credentials: match (&self.credentials_file, self.credentials) {
                (Some(path), _) => Credentials::File(path.clone()),
                (None, CredentialsArg::Environment) => Credentials::Environment,
                (None, CredentialsArg::WebIdentity) => Credentials::WebIdentity,
                (None, CredentialsArg::Instance) => Credentials::Instance,
            },
            options: ServiceOptions {
                account: self.account.clone().unwrap_or_default(),
                virtual_hosted: self.virtual_hosted,
                ..ServiceOptions::default()
            },
            ..Location::new(absolute_url(url))
        };
        let archive = Archive::find(&location, "").await.map_err(failure)?;
        let list = archive.list(now_ms()).await.map_err(failure)?;
        Ok(Backup { archive, list })
    }
}

fn now_ms() -> i64 {
    crate::values::unix_ms(std::time::SystemTime::now())
}

/// The newest point that the choice selects.
pub(super) fn select(list: &PointList, choice: PointChoice) -> Result<PointStatus, Failure> {
    let (at_ms, number) = (choice.at_ms, choice.number);
    let selected = list
        .select(Choice { at_ms, number }, now_ms())
        .map_err(|error| {
            let reason = Reason::NoRestorePoint;
            Failure::failed(error.to_string())
                .reason(reason.as_str())
                .next(reason.advice())
        })?;
    Ok(selected.first().copied().cloned().unwrap_or_default())
}

fn point_of(status: &PointStatus) -> RestorePoint {
    RestorePoint {
        number: status.id.number,
        time_ms: status.id.time_ms,
        pinned: status.is_pinned,
        abandoned: status.is_abandoned(),
        verified_ms: Some(status.verified_ms).filter(|ms| *ms > 0),
        damage: status.damage.clone(),
        sources: status.sources.clone(),
        ..RestorePoint::default()
    }
}

/// One cluster's restore points in a store.
pub(crate) struct Backup {
    archive: Archive,
    list: PointList,
}

impl Backup {
    pub(super) fn has_status(&self) -> bool {
        self.list.has_status
    }

    pub(super) fn points(&self) -> ListRestorePointsResponse {
        ListRestorePointsResponse {
            url: self.archive.url_with_cluster(),
            points: self.list.points.iter().map(point_of).collect(),
            problem: String::new(),
        }
    }

    pub(super) async fn verify(
        &self,
        choice: PointChoice,
        is_deep: bool,
    ) -> Result<(RestorePoint, VerifyRestorePointResponse), Failure> {
        let status = select(&self.list, choice)?;
        Ok((point_of(&status), self.check(&status, is_deep).await?))
    }

    /// Skips the users if a bucket policy denies access to them.
    async fn check(
        &self,
        status: &PointStatus,
        is_deep: bool,
    ) -> Result<VerifyRestorePointResponse, Failure> {
        let (mut report, mut next) = (
            VerifyRestorePointResponse::default(),
            Some(Cursor::default()),
        );
        let opened = async {
            let point = self.archive.open(status.id).await?;
            match point.users().await {
                Err(error @ Error::BadObject(_)) => Err(error),
                _ => Ok(point),
            }
        };
        let point = match opened.await {
            Err(Error::BadObject(flaw)) => {
                report.damage.push(BackupDamage {
                    what: flaw.what,
                    ..BackupDamage::default()
                });
                return Ok(report);
            }
            point => point.map_err(failure)?,
        };
        while let Some(cursor) = next {
            let mut checked = point.verify(cursor, is_deep).await.map_err(failure)?;
            if checked.next.is_none() && !is_deep {
                checked.damage.extend(point.recorded_damage(status));
            }
            report.objects += checked.objects as i64;
            report.bytes += checked.bytes as i64;
            for (topic, partition, found) in checked.damage {
                report.damage.push(BackupDamage {
                    topic,
                    partition: partition as i32,
                    from: found.offsets.start,
                    to: found.offsets.end,
                    what: found.what,
                });
            }
            next = checked.next;
        }
        Ok(report)
    }
}
