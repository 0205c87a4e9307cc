//! Selects a store by URL and finds its credentials. Makes no requests.
//!
//! **Invariant.** An instance metadata service is used only for [`Credentials::Instance`]. The S3
//! client falls back to that service by itself, so every other source is validated first.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ClientOptions, ObjectStore, RetryConfig};

use crate::store::service::Service;

/// Retries of one S3 request. Callers retry as well.
const RETRIES: usize = 2;

/// The source of S3 credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Credentials {
    /// `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and optionally `AWS_SESSION_TOKEN`.
    Environment,
    /// A file with the same keys in lower case, as `KEY = VALUE` lines.
    File(PathBuf),
    /// `AWS_WEB_IDENTITY_TOKEN_FILE` and `AWS_ROLE_ARN`.
    WebIdentity,
    /// The metadata service of the container or the instance.
    Instance,
}

/// Where a store is and how to access it.
#[derive(Clone, Debug)]
pub struct Location {
    /// `s3://BUCKET/PREFIX`, `hdfs://HOST:PORT/PATH`, `file:///PATH` or an absolute path.
    pub url: String,
    /// The URL of an S3-compatible service; empty for AWS.
    pub endpoint: String,
    /// The S3 region.
    pub region: String,
    /// The source of S3 credentials.
    pub credentials: Credentials,
    /// The time allowed for one request.
    pub timeout: Duration,
    /// Maximum bytes uploaded per second.
    pub upload_rate: Option<u64>,
}

/// A setting that prevents the store from being used.
#[derive(Debug, thiserror::Error)]
#[error("{key}: {message}")]
#[non_exhaustive]
pub struct OpenError {
    /// The configuration key.
    pub key: &'static str,
    /// The problem. It never contains a credential.
    pub message: String,
}

fn invalid(key: &'static str, message: impl ToString) -> OpenError {
    let message = message.to_string();
    OpenError { key, message }
}

impl Location {
    /// Creates the client for this store. Blocking.
    ///
    /// # Errors
    /// [`OpenError`] for an invalid URL, a missing directory or incomplete credentials.
    pub fn open(&self) -> Result<Service, OpenError> {
        let (scheme, rest) = self.url.split_once("://").unwrap_or(("file", &self.url));
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (store, prefix): (Arc<dyn ObjectStore>, _) = match scheme {
            "file" if rest.starts_with('/') => (Arc::new(directory(rest)?), ""),
            "s3" if is_bucket_name(authority) => {
                let builder = self.s3(authority, &|name| std::env::var(name).ok())?;
                // The HTTP client uses the process-wide provider. Keep one that is installed.
                #[allow(deprecated, reason = "ring, as in timberline-tls")]
                let _ = rustls::crypto::ring::default_provider().install_default();
                let store = builder.build();
                (Arc::new(store.map_err(|e| invalid("tier.url", e))?), path)
            }
            "hdfs" if !authority.is_empty() => (hdfs(authority)?, path),
            _ => {
                let expected =
                    "expected s3://BUCKET/PREFIX, hdfs://HOST:PORT/PATH or an absolute path";
                return Err(invalid("tier.url", expected));
            }
        };
        let prefix = Path::parse(prefix).map_err(|error| invalid("tier.url", error))?;
        Ok(Service::new(store, prefix, self.timeout, self.upload_rate))
    }

    fn s3(
        &self,
        bucket: &str,
        environment: &dyn Fn(&str) -> Option<String>,
    ) -> Result<AmazonS3Builder, OpenError> {
        let is_http = self.endpoint.starts_with("http://");
        let options = ClientOptions::new()
            .with_allow_http(is_http)
            // `Service` limits the wait for each piece of a response instead.
            .with_timeout_disabled()
            // A host that uses only plain HTTP need not have CA certificates.
            .with_no_system_certificates(is_http && self.credentials != Credentials::WebIdentity);
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            .with_region(&self.region)
            .with_client_options(options)
            .with_retry(RetryConfig {
                max_retries: RETRIES,
                ..RetryConfig::default()
            });
        if !self.endpoint.is_empty() {
            let is_url = reqwest::Url::parse(&self.endpoint).is_ok_and(|url| {
                ["http", "https"].contains(&url.scheme()) && !url.authority().contains('@')
            });
            if !is_url || !self.endpoint.bytes().all(|byte| byte.is_ascii_graphic()) {
                let expected = "expected http://HOST:PORT or https://HOST:PORT";
                return Err(invalid("tier.endpoint", expected));
            }
            builder = builder.with_endpoint(&self.endpoint);
        }
        if !is_bucket_name(&self.region) {
            return Err(invalid("tier.region", "expected a name such as us-east-1"));
        }
        let credentials = self.credentials.resolve(environment)?.into_iter();
        Ok(credentials.fold(builder, |builder, (key, value)| {
            builder.with_config(key, value)
        }))
    }
}

fn is_bucket_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    !name.is_empty() && name.bytes().all(is_allowed)
}

impl Credentials {
    /// Returns the client settings for this source.
    fn resolve(
        &self,
        environment: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Vec<(Key, String)>, OpenError> {
        const KEYS: &[(&str, Key)] = &[
            ("AWS_ACCESS_KEY_ID", Key::AccessKeyId),
            ("AWS_SECRET_ACCESS_KEY", Key::SecretAccessKey),
            ("AWS_SESSION_TOKEN", Key::Token),
        ];
        const WEB_IDENTITY: &[(&str, Key)] = &[
            ("AWS_WEB_IDENTITY_TOKEN_FILE", Key::WebIdentityTokenFile),
            ("AWS_ROLE_ARN", Key::RoleArn),
            ("AWS_ROLE_SESSION_NAME", Key::RoleSessionName),
        ];
        const CONTAINER: &[(&str, Key)] = &[
            (
                "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
                Key::ContainerCredentialsRelativeUri,
            ),
            (
                "AWS_CONTAINER_CREDENTIALS_FULL_URI",
                Key::ContainerCredentialsFullUri,
            ),
            (
                "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
                Key::ContainerAuthorizationTokenFile,
            ),
        ];
        let (names, required, file) = match self {
            Credentials::Environment => (KEYS, 2, None),
            Credentials::File(path) => (KEYS, 2, Some(read_private(path)?)),
            Credentials::WebIdentity => (WEB_IDENTITY, 2, None),
            Credentials::Instance => (CONTAINER, 0, None),
        };
        let place = match self {
            Credentials::File(path) => path.display().to_string(),
            _ => "the environment".to_owned(),
        };
        let mut settings = Vec::new();
        for (at, (name, key)) in names.iter().enumerate() {
            let (value, source, name) = match &file {
                Some(text) => (
                    value_in(text, name),
                    "tier.credentials_file",
                    name.to_lowercase(),
                ),
                None => (environment(name), "tier.credentials", (*name).to_owned()),
            };
            let value = value.map(|value| value.trim().to_owned());
            match value.filter(|value| !value.is_empty()) {
                Some(value) if value.chars().any(char::is_control) => {
                    return Err(invalid(
                        source,
                        format!("{name} contains a control character"),
                    ));
                }
                Some(value) => settings.push((*key, value)),
                None if at < required => {
                    return Err(invalid(source, format!("{name} is not set in {place}")));
                }
                None => {}
            }
        }
        Ok(settings)
    }
}

fn read_private(path: &std::path::Path) -> Result<String, OpenError> {
    let failed = |cause: &dyn std::fmt::Display| {
        invalid(
            "tier.credentials_file",
            format!("{}: {cause}", path.display()),
        )
    };
    let metadata = std::fs::metadata(path).map_err(|error| failed(&error))?;
    if metadata.permissions().mode() & 0o007 != 0 {
        return Err(failed(
            &"other users have access to it; run `chmod o=` on it",
        ));
    }
    std::fs::read_to_string(path).map_err(|error| failed(&error))
}

/// The value in the first `NAME = VALUE` line with this name, in any case.
fn value_in(text: &str, name: &str) -> Option<String> {
    let lines = text.trim_start_matches('\u{feff}').lines();
    let mut pairs = lines.filter_map(|line| line.split_once('='));
    let (_, value) = pairs.find(|(key, _)| key.trim().eq_ignore_ascii_case(name))?;
    Some(value.trim().trim_matches('"').to_owned())
}

/// The directory must exist, so that a missing mount is not mistaken for an empty store.
fn directory(path: &str) -> Result<LocalFileSystem, OpenError> {
    if !std::path::Path::new(path).is_dir() {
        return Err(invalid("tier.url", format!("{path} is not a directory")));
    }
    let store = LocalFileSystem::new_with_prefix(path).map_err(|e| invalid("tier.url", e))?;
    Ok(store.with_fsync(true).with_automatic_cleanup(true))
}

#[cfg(feature = "hdfs")]
fn hdfs(authority: &str) -> Result<Arc<dyn ObjectStore>, OpenError> {
    let builder = hdfs_native_object_store::HdfsObjectStoreBuilder::new();
    let store = builder.with_url(format!("hdfs://{authority}")).build();
    Ok(Arc::new(store.map_err(|e| invalid("tier.url", e))?))
}

#[cfg(not(feature = "hdfs"))]
fn hdfs(_: &str) -> Result<Arc<dyn ObjectStore>, OpenError> {
    let advice =
        "this binary has no HDFS client; install a package, or build with `--features hdfs`";
    Err(invalid("tier.url", advice))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn location(url: &str, credentials: Credentials) -> Location {
        Location {
            url: url.to_owned(),
            endpoint: "http://127.0.0.1:1".to_owned(),
            region: "us-east-1".to_owned(),
            credentials,
            timeout: Duration::from_secs(1),
            upload_rate: None,
        }
    }

    /// Resolves credentials without creating a client.
    fn resolve(credentials: Credentials, set: &[(&str, &str)]) -> Result<Vec<String>, String> {
        let environment = |name: &str| {
            let found = set.iter().find(|(key, _)| *key == name);
            found.map(|(_, value)| (*value).to_owned())
        };
        match credentials.resolve(&environment) {
            Ok(settings) => Ok(settings.into_iter().map(|(_, value)| value).collect()),
            Err(error) => Err(error.to_string()),
        }
    }

    #[test]
    fn incomplete_credentials_are_rejected_before_the_client_could_fall_back() {
        let (id, secret) = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY");
        for (source, set, missing) in [
            (Credentials::Environment, &[][..], id),
            (
                Credentials::Environment,
                &[(id, "a"), (secret, " ")],
                secret,
            ),
            (
                Credentials::WebIdentity,
                &[(id, "a"), (secret, "b")],
                "AWS_WEB_IDENTITY_TOKEN_FILE",
            ),
            (
                Credentials::WebIdentity,
                &[("AWS_WEB_IDENTITY_TOKEN_FILE", "/t")],
                "AWS_ROLE_ARN",
            ),
        ] {
            let expected = format!("tier.credentials: {missing} is not set in the environment");
            assert_eq!(resolve(source, set), Err(expected));
        }
        let set = [(id, "a"), (secret, "b\n"), ("AWS_ROLE_ARN", "unused")];
        assert_eq!(resolve(Credentials::Environment, &set).unwrap(), ["a", "b"]);
    }

    #[test]
    fn a_credentials_file_must_be_private_and_complete() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keys");
        let write = |text: &str, mode| {
            std::fs::write(&path, text).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
            resolve(Credentials::File(path.clone()), &[])
        };
        let text = "\u{feff}AWS_ACCESS_KEY_ID=id\r\n[default]\r\naws_secret_access_key = \"top=secret\"\r\n";
        assert_eq!(write(text, 0o640).unwrap(), ["id", "top=secret"]);
        let error = write(text, 0o644).unwrap_err();
        assert!(error.contains("chmod") && !error.contains("top"), "{error}");
        let error = write("aws_access_key_id = id", 0o600).unwrap_err();
        assert!(
            error.contains("aws_secret_access_key is not set"),
            "{error}"
        );
    }

    #[test]
    fn invalid_locations_name_their_key() {
        for url in [
            "bucket",
            "gs://b/p",
            "s3://",
            "s3://key:secret@b/p",
            "/no/such/directory",
        ] {
            let error = location(url, Credentials::Environment)
                .open()
                .err()
                .unwrap();
            assert_eq!(error.key, "tier.url", "{url}");
            assert!(!error.message.contains("secret"));
        }
        for endpoint in [
            "127.0.0.1:9000",
            "http://key:secret@127.0.0.1",
            "http://127.0.0.1 ",
        ] {
            let mut location = location("s3://b/p", Credentials::Environment);
            location.endpoint = endpoint.to_owned();
            let error = location.s3("b", &|_| Some("set".into())).err().unwrap();
            assert_eq!(error.key, "tier.endpoint", "{endpoint}");
        }
    }
}
