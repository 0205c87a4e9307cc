//! Configures the clients for S3, Azure Blob Storage and Google Cloud Storage. Makes no requests.
//!
//! **Invariant.** An instance metadata service is used only for [`Credentials::Instance`]. The
//! clients fall back to that service by themselves, so every other source is validated first.

use std::sync::Arc;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as S3Key, Checksum};
use object_store::azure::{AzureConfigKey as AzureKey, MicrosoftAzureBuilder};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::{ClientOptions, RetryConfig};

use super::credentials::{Credentials, Environment, Values};
use super::open::{Kind, Location, is_name};
use super::service::Backend;
use crate::error::{OpenError, invalid};

/// Retries of one request. Callers retry as well.
const RETRIES: usize = 2;

/// Optional variables, and the client settings that they provide.
const S3_SESSION: &[(&str, S3Key)] = &[("AWS_SESSION_TOKEN", S3Key::Token)];
const S3_WEB_IDENTITY: &[(&str, S3Key)] = &[
    ("AWS_ROLE_SESSION_NAME", S3Key::RoleSessionName),
    ("AWS_ENDPOINT_URL_STS", S3Key::StsEndpoint),
];
const S3_CONTAINER: &[(&str, S3Key)] = &[
    (
        "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
        S3Key::ContainerCredentialsRelativeUri,
    ),
    (
        "AWS_CONTAINER_CREDENTIALS_FULL_URI",
        S3Key::ContainerCredentialsFullUri,
    ),
    (
        "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
        S3Key::ContainerAuthorizationTokenFile,
    ),
];
/// Azure's secrets in order of preference, each with the client's name for its type.
const AZURE_SECRETS: [(&str, AzureKey, &str); 4] = [
    (
        "AZURE_STORAGE_ACCOUNT_KEY",
        AzureKey::AccessKey,
        "access_key",
    ),
    ("AZURE_STORAGE_KEY", AzureKey::AccessKey, "access_key"),
    ("AZURE_STORAGE_SAS_TOKEN", AzureKey::SasKey, "sas_token"),
    (
        "AZURE_CLIENT_SECRET",
        AzureKey::ClientSecret,
        "client_secret",
    ),
];

fn retries() -> RetryConfig {
    RetryConfig {
        max_retries: RETRIES,
        ..RetryConfig::default()
    }
}

impl Location {
    /// Creates the clients for a bucket or container.
    pub(super) fn cloud(
        &self,
        kind: Kind,
        bucket: &str,
        environment: Environment<'_>,
    ) -> Result<Backend, OpenError> {
        self.check_endpoint()?;
        let values = Values::of(&self.credentials, environment)?;
        let backend = match kind {
            Kind::Azure => self.azure(bucket, &values, environment)?,
            Kind::Google => self.google(bucket, &values)?,
            _ => self.s3(bucket, &values)?,
        };
        let proxies = match self.is_http() {
            true => ["HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy"],
            false => ["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"],
        };
        let is_set = |name: &&str| environment(name).is_some_and(|url| !url.is_empty());
        Ok(Backend {
            proxy: proxies.into_iter().find(is_set),
            ..backend
        })
    }

    fn is_http(&self) -> bool {
        self.endpoint.starts_with("http://")
    }

    fn check_endpoint(&self) -> Result<(), OpenError> {
        let is_url = url::Url::parse(&self.endpoint).is_ok_and(|url| {
            ["http", "https"].contains(&url.scheme())
                && !url.authority().contains('@')
                && url.query().is_none()
        });
        match self.endpoint.is_empty()
            || is_url && self.endpoint.bytes().all(|b| b.is_ascii_graphic())
        {
            true => Ok(()),
            false => Err(invalid(
                "tier.endpoint",
                "expected http://HOST:PORT or https://HOST:PORT",
            )),
        }
    }

    fn client_options(&self, needs_token_service: bool) -> ClientOptions {
        ClientOptions::new()
            .with_allow_http(self.is_http())
            // `Service` limits the wait for each piece of a response instead.
            .with_timeout_disabled()
            // A host that uses only plain HTTP need not have CA certificates.
            .with_no_system_certificates(self.is_http() && !needs_token_service)
    }

    /// The endpoint, with the bucket as its subdomain if the store needs that.
    fn s3_endpoint(&self, bucket: &str) -> Result<String, OpenError> {
        let parts = self.endpoint.split_once("://");
        let Some((scheme, host)) = parts.filter(|_| self.options.virtual_hosted) else {
            return Ok(self.endpoint.clone());
        };
        let endpoint = format!("{scheme}://{bucket}.{}", host.trim_end_matches('/'));
        match url::Url::parse(&endpoint) {
            Ok(_) => Ok(endpoint),
            Err(_) => Err(invalid(
                "tier.virtual_hosted",
                "tier.endpoint must have a host name instead of an IP address",
            )),
        }
    }

    fn s3(&self, bucket: &str, values: &Values<'_>) -> Result<Backend, OpenError> {
        if !is_name(&self.region) {
            return Err(invalid("tier.region", "expected a name such as us-east-1"));
        }
        let options = &self.options;
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            .with_region(&self.region)
            .with_virtual_hosted_style_request(options.virtual_hosted)
            .with_disable_bulk_delete(options.single_deletes)
            .with_client_options(self.client_options(self.credentials == Credentials::WebIdentity))
            .with_retry(retries());
        if !self.endpoint.is_empty() {
            builder = builder.with_endpoint(self.s3_endpoint(bucket)?);
        }
        if !options.kms_key.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(invalid("tier.kms_key", "expected a key's ID, ARN or alias"));
        }
        if !options.kms_key.is_empty() {
            builder = builder.with_sse_kms_encryption(&options.kms_key);
        }
        let (required, optional): (&[_], _) = match self.credentials {
            Credentials::Environment | Credentials::File(_) => (
                &[
                    ("AWS_ACCESS_KEY_ID", S3Key::AccessKeyId),
                    ("AWS_SECRET_ACCESS_KEY", S3Key::SecretAccessKey),
                ],
                S3_SESSION,
            ),
            Credentials::WebIdentity => (
                &[
                    ("AWS_WEB_IDENTITY_TOKEN_FILE", S3Key::WebIdentityTokenFile),
                    ("AWS_ROLE_ARN", S3Key::RoleArn),
                ],
                S3_WEB_IDENTITY,
            ),
            Credentials::Instance => (&[], S3_CONTAINER),
        };
        for (name, key) in required {
            builder = builder.with_config(*key, values.require(name)?);
        }
        for (name, key) in optional {
            if let Some(value) = values.get(name)? {
                builder = builder.with_config(*key, value);
            }
        }
        let build = |builder: AmazonS3Builder| builder.build().map_err(|e| invalid("tier.url", e));
        let with_checksums = build(builder.clone().with_checksum_algorithm(Checksum::SHA256))?;
        let backend = match options.checksums {
            true => Backend::of(with_checksums),
            false => Backend {
                with_checksums: Some(Arc::new(with_checksums)),
                ..Backend::of(build(builder)?)
            },
        };
        Ok(Backend {
            hides_missing: true,
            ..backend
        })
    }

    fn azure(
        &self,
        container: &str,
        values: &Values<'_>,
        environment: Environment<'_>,
    ) -> Result<Backend, OpenError> {
        let account = Some(self.options.account.clone()).filter(|name| !name.is_empty());
        let account = account
            .or_else(|| environment("AZURE_STORAGE_ACCOUNT_NAME"))
            .or_else(|| environment("AZURE_STORAGE_ACCOUNT"))
            .filter(|name| is_name(name))
            .ok_or_else(|| invalid("tier.account", "expected the name of the storage account"))?;
        let (name, secret, kind) = match self.credentials {
            Credentials::Environment | Credentials::File(_) => {
                let is_set = |(name, ..): &(&str, _, _)| !matches!(values.get(name), Ok(None));
                let found = AZURE_SECRETS.into_iter().find(is_set);
                let (name, key, kind) = found.ok_or_else(|| values.missing(AZURE_SECRETS[0].0))?;
                (name, Some((key, values.require(name)?)), kind)
            }
            Credentials::WebIdentity => {
                let name = "AZURE_FEDERATED_TOKEN_FILE";
                let file = (AzureKey::FederatedTokenFile, values.require(name)?);
                (name, Some(file), "workload_identity")
            }
            Credentials::Instance => {
                let client = values.get("AZURE_CLIENT_ID")?;
                let client = client.map(|id| (AzureKey::ClientId, id));
                ("AZURE_CLIENT_ID", client, "managed_identity")
            }
        };
        let is_application = matches!(kind, "client_secret" | "workload_identity");
        let mut builder = MicrosoftAzureBuilder::new()
            .with_account(account)
            .with_container_name(container)
            .with_credential_type(kind)
            .with_client_options(self.client_options(is_application))
            .with_retry(retries());
        if let Some((key, value)) = secret {
            builder = builder.with_config(key, value);
        }
        if is_application {
            builder = builder
                .with_client_id(values.require("AZURE_CLIENT_ID")?)
                .with_tenant_id(values.require("AZURE_TENANT_ID")?);
            if let Some(host) = values.get("AZURE_AUTHORITY_HOST")? {
                builder = builder.with_authority_host(host.trim_end_matches('/'));
            }
        }
        if !self.endpoint.is_empty() {
            builder = builder.with_endpoint(self.endpoint.trim_end_matches('/').to_owned());
        }
        // The client's error may quote the secret.
        let client = builder.build();
        (client.map(Backend::of)).map_err(|_| values.error(name, "is malformed"))
    }

    fn google(&self, bucket: &str, values: &Values<'_>) -> Result<Backend, OpenError> {
        let mut builder = GoogleCloudStorageBuilder::new()
            .with_bucket_name(bucket)
            // Batches use the JSON API, whose errors have none of the codes that name a cause.
            .with_disable_bulk_delete(true)
            .with_client_options(self.client_options(false))
            .with_retry(retries());
        if !self.endpoint.is_empty() {
            builder = builder.with_base_url(self.endpoint.trim_end_matches('/'));
        }
        let (key, file) = match &self.credentials {
            Credentials::Environment => (
                "tier.credentials",
                values.require("GOOGLE_APPLICATION_CREDENTIALS")?,
            ),
            Credentials::File(path) => ("tier.credentials_file", path.display().to_string()),
            Credentials::WebIdentity => {
                let advice = "Google Cloud Storage has no web-identity; on GKE, use instance";
                return Err(invalid("tier.credentials", advice));
            }
            Credentials::Instance => {
                let client = builder.build().map(Backend::of);
                return client.map_err(|_| {
                    let problem = "gcloud's application default credentials cannot be used";
                    invalid("tier.credentials", problem)
                });
            }
        };
        // The client's error may quote the key, and the variable may hold a key instead of a path.
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        let client = match text.strip_prefix('\u{feff}') {
            Some(key) => builder.with_service_account_key(key).build(),
            None => builder.with_application_credentials(file).build(),
        };
        client.map(Backend::of).map_err(|_| {
            let expected = "expected a readable file with the JSON key of a service account";
            invalid(key, expected)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates the clients, which makes no request.
    fn open(location: &Location, kind: Kind, set: &[(&str, &str)]) -> Result<Backend, String> {
        let environment = |name: &str| {
            let found = set.iter().find(|(key, _)| *key == name);
            found.map(|(_, value)| (*value).to_owned())
        };
        (location.cloud(kind, "b", &environment)).map_err(|error| error.to_string())
    }

    fn location(credentials: Credentials) -> Location {
        let mut location = Location::new("");
        (location.endpoint, location.credentials) = ("http://127.0.0.1:1".to_owned(), credentials);
        location.options.account = "account".to_owned();
        location
    }

    const S3_KEYS: [(&str, &str); 2] =
        [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b\n")];

    #[test]
    fn incomplete_credentials_are_rejected_before_the_client_could_fall_back() {
        use Credentials::{Environment, WebIdentity};
        let [(id, _), (secret, _)] = S3_KEYS;
        let (token, azure_token) = ("AWS_WEB_IDENTITY_TOKEN_FILE", "AZURE_FEDERATED_TOKEN_FILE");
        let client = ("AZURE_CLIENT_ID", "c");
        for (kind, source, set, missing) in [
            (Kind::S3, Environment, &[][..], id),
            (Kind::S3, Environment, &[(id, "a"), (secret, " ")], secret),
            (Kind::S3, WebIdentity, &S3_KEYS, token),
            (Kind::S3, WebIdentity, &[(token, "/t")], "AWS_ROLE_ARN"),
            (
                Kind::Azure,
                Environment,
                &[client],
                "AZURE_STORAGE_ACCOUNT_KEY",
            ),
            (
                Kind::Azure,
                Environment,
                &[("AZURE_CLIENT_SECRET", "s"), client],
                "AZURE_TENANT_ID",
            ),
            (Kind::Azure, WebIdentity, &[client], azure_token),
            (Kind::Azure, WebIdentity, &[(azure_token, "/t")], client.0),
            (
                Kind::Google,
                Environment,
                &S3_KEYS,
                "GOOGLE_APPLICATION_CREDENTIALS",
            ),
        ] {
            let expected = format!("tier.credentials: {missing} is not set in the environment");
            assert_eq!(open(&location(source), kind, set).err(), Some(expected));
        }
        assert!(open(&location(Environment), Kind::S3, &S3_KEYS).is_ok());
    }

    #[test]
    fn a_malformed_secret_is_not_repeated() {
        for (kind, name) in [
            (Kind::Azure, "AZURE_STORAGE_ACCOUNT_KEY"),
            (Kind::Azure, "AZURE_STORAGE_SAS_TOKEN"),
            (Kind::Google, "GOOGLE_APPLICATION_CREDENTIALS"),
        ] {
            let set = [(name, "{top secret}")];
            let error = open(&location(Credentials::Environment), kind, &set).err();
            assert!(!error.unwrap().contains("top"), "{name}");
        }
    }

    #[test]
    fn invalid_endpoints_name_their_key() {
        let mut location = location(Credentials::Environment);
        for endpoint in [
            "127.0.0.1:9000",
            "http://key:secret@127.0.0.1",
            "http://127.0.0.1?sig=secret",
            "http://127.0.0.1 ",
        ] {
            location.endpoint = endpoint.to_owned();
            let error = open(&location, Kind::S3, &S3_KEYS).err().unwrap();
            assert!(error.starts_with("tier.endpoint: "), "{endpoint}");
        }
        location.options.virtual_hosted = true;
        location.endpoint = "http://localhost:1/".to_owned();
        assert_eq!(location.s3_endpoint("b").unwrap(), "http://b.localhost:1");
        location.endpoint = "http://127.0.0.1:1".to_owned();
        let error = location.s3_endpoint("b").unwrap_err();
        assert_eq!(error.key, "tier.virtual_hosted");
    }

    #[test]
    fn a_proxy_is_named_only_for_its_scheme() {
        let location = location(Credentials::Environment);
        for (name, expected) in [("HTTPS_PROXY", None), ("http_proxy", Some("http_proxy"))] {
            let set = [S3_KEYS[0], S3_KEYS[1], (name, "http://127.0.0.1:1")];
            assert_eq!(
                open(&location, Kind::S3, &set).ok().unwrap().proxy,
                expected
            );
        }
    }
}
