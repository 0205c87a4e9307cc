//! Remote stores: tiered storage and backup.

use std::path::PathBuf;

use super::{DAY, GIB, KIB, SECOND, TIB};
use crate::schema::section;
use crate::setting::{Maybe, TierCredentials};
use crate::units::{ByteSize, Span};

section! {
    /// The store for tiered topics and for backup. All brokers must use the same store.
    TierSection {
        /// The store: s3://BUCKET/PREFIX, az://CONTAINER/PREFIX, gs://BUCKET/PREFIX,
        /// hdfs://HOST:PORT/PATH, or the absolute path of a directory that all brokers share. Empty:
        /// tiered storage and backup are disabled.
        url: String = String::new();
        /// http://HOST:PORT or https://HOST:PORT of a compatible service. Empty: that of AWS, Azure
        /// or Google.
        endpoint: String = String::new();
        /// The S3 region.
        region: String = "us-east-1".to_owned();
        /// The Azure storage account. Empty: the value of AZURE_STORAGE_ACCOUNT_NAME.
        account: String = String::new();
        /// The source of the store's credentials. Only `instance` contacts a metadata service.
        credentials: TierCredentials = TierCredentials::Environment;
        /// With `credentials = "file"`: a file that sets aws_access_key_id and
        /// aws_secret_access_key, or azure_storage_account_key, or has Google's JSON key. Must not be
        /// accessible to other users.
        credentials_file: Maybe<PathBuf> = Maybe(None);
        /// Whether the S3 bucket is addressed as a subdomain of the endpoint, instead of in the path.
        virtual_hosted: bool = false;
        /// The ID, ARN or alias of the key with which S3 encrypts new objects (SSE-KMS). Empty: the
        /// bucket's default encryption.
        kms_key: String = String::new();
        /// Whether S3 uploads always have a SHA-256 checksum. Otherwise they have one once the store
        /// demands it, as it does with Object Lock.
        checksums: bool = false;
        /// Whether one S3 request deletes many objects. Turn this off for a store without
        /// DeleteObjects.
        bulk_delete: bool = true;
        /// Maximum size of the cache of downloaded records, which is in the data directory.
        cache: ByteSize = ByteSize(4 * GIB), ByteSize(0) => ByteSize(TIB);
        /// Maximum number of concurrent downloads.
        reads: usize = 32, 1 => 1024;
        /// Maximum bytes per second that this broker uploads. "none" means unlimited.
        upload_rate: Maybe<ByteSize> = Maybe(None), Maybe(Some(ByteSize(64 * KIB))) => Maybe(Some(ByteSize(TIB)));
        /// The time allowed for one request to the store, which may send 8 MiB.
        timeout: Span = Span(30 * SECOND), Span(100) => Span(600 * SECOND);
        /// Objects are deleted between one and two times this long after they stop being needed,
        /// which lets readers finish.
        delete_delay: Span = Span(3600 * SECOND), Span(SECOND) => Span(30 * DAY);
    }
}

section! {
    /// A store that this cluster only reads, such as that of its standby or primary, if the settings of
    /// `tier` do not fit it.
    OtherStoreSection {
        /// These settings apply to this URL and to those below it. Empty: there is no such store.
        url: String = String::new();
        /// As `tier.endpoint`.
        endpoint: String = String::new();
        /// The S3 region.
        region: String = "us-east-1".to_owned();
        /// The Azure storage account. Empty: the value of AZURE_STORAGE_ACCOUNT_NAME.
        account: String = String::new();
        /// As `tier.credentials`.
        credentials: TierCredentials = TierCredentials::Environment;
        /// As `tier.credentials_file`.
        credentials_file: Maybe<PathBuf> = Maybe(None);
        /// As `tier.virtual_hosted`.
        virtual_hosted: bool = false;
    }
}

section! {
    /// Restore points in the store at `tier.url`. All brokers must have the same settings.
    BackupSection {
        /// Whether restore points are taken if `tier.url` is set. This uploads every topic.
        enable: bool = true;
        /// The time between restore points.
        interval: Span = Span(60 * SECOND), Span(SECOND) => Span(DAY);
        /// Restore points expire at this age, except the newest and the pinned ones. Restored records
        /// are exempt from time-based retention for at most as long.
        retention: Span = Span(DAY), Span(SECOND) => Span(365 * DAY);
        /// The longest time for which brokers stop committing to take a point. Attempts start with
        /// 15 ms more than the round trip between the brokers. Two round trips apply if that is more.
        pause_max: Span = Span(100), Span(5) => Span(SECOND);
        /// The time between checks that the objects of the restore points exist. Half of
        /// `backup.retention` applies if that is less.
        verify_interval: Span = Span(7200 * SECOND), Span(SECOND) => Span(DAY / 2);
        /// For a store that shows objects before they would survive the loss of a region: how long
        /// that takes at most. A standby's reported loss allows for it.
        replication_delay: Span = Span(0), Span(0) => Span(DAY);
    }
}
