//! A client of the registry's REST API: the cluster's over gRPC, or another registry's by URL.

use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{Method, Url};
use serde_json::Value;
use timberline_client::{Admin, Client};

use crate::connect::{ClientArgs, variable};
use crate::failure::{Failure, UNREACHABLE};
use crate::output::printable;

const RESPONSE_BYTES_MAX: usize = 64 << 20;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

#[derive(Debug, Args)]
pub(crate) struct RegistryUrl {
    /// Use this registry instead of the cluster's. The URL may have USER:PASSWORD@; a bearer token
    /// is read from TIMBERLINE_REGISTRY_TOKEN, and CA certificates from SSL_CERT_FILE. Without a
    /// profile, the default is TIMBERLINE_REGISTRY_URL.
    #[arg(long, value_name = "URL")]
    registry_url: Option<String>,
}

impl RegistryUrl {
    /// Connects to the cluster only if there is neither a URL nor a `client`.
    pub(crate) async fn open(
        &self,
        args: &ClientArgs,
        client: Option<&Client>,
    ) -> Result<Api, Failure> {
        let variable = crate::connect::variable("TIMBERLINE_REGISTRY_URL");
        if let (None, Some(_), Some(profile)) = (&self.registry_url, &variable, &args.profile) {
            return Err(Failure::usage(format!(
                "both TIMBERLINE_REGISTRY_URL and profile {profile} name a registry; unset the variable, or use --registry-url"
            )));
        }
        match (self.registry_url.as_ref().or(variable.as_ref()), client) {
            (Some(url), _) => Api::at(url, args.request_timeout),
            (None, Some(client)) => Ok(Api::Cluster(client.admin())),
            (None, None) => Ok(Api::Cluster(args.connect().await?.admin())),
        }
    }
}

pub(crate) enum Api {
    Cluster(Admin),
    Outside(reqwest::Client, Url),
}

/// The registry's refusal of one request. Other requests may succeed.
pub(super) struct Refusal {
    pub(super) status: u32,
    pub(super) message: String,
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Failure {
        match refusal.status {
            409 => Failure::unhealthy(refusal.message),
            _ => Failure::failed(refusal.message),
        }
    }
}

/// A name as one segment of a path.
pub(super) fn segment(name: &str) -> String {
    utf8_percent_encode(name, ESCAPED).to_string()
}

pub(super) fn version_path(subject: &str, version: impl std::fmt::Display) -> String {
    format!("/subjects/{}/versions/{version}", segment(subject))
}

pub(super) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub(super) fn text<'a>(object: &'a Value, name: &str) -> &'a str {
    object[name].as_str().unwrap_or_default()
}

fn unreachable(url: &Url, error: reqwest::Error) -> Failure {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| {
        error.source()
    });
    let cause = causes.last().map(ToString::to_string).unwrap_or_default();
    Failure::timed_out(format!(
        "cannot reach the registry at {}: {cause}",
        url.origin().ascii_serialization()
    ))
    .reason(UNREACHABLE)
    .next("Check the URL, and that the registry is running.")
}

impl Api {
    pub(super) fn at(url: &str, timeout: Duration) -> Result<Api, Failure> {
        // The URL may have a password, so errors do not repeat it.
        let url = Url::parse(url).ok().filter(|url| {
            ["http", "https"].contains(&url.scheme()) && url.query().or(url.fragment()).is_none()
        });
        let url = url.ok_or_else(|| {
            Failure::usage("expected one registry URL, such as http://localhost:8081")
        })?;
        let mut builder = reqwest::Client::builder()
            .timeout(timeout)
            .redirect(reqwest::redirect::Policy::none());
        if url.scheme() == "http" {
            // A container may have no CA certificates to load.
            builder = builder.tls_certs_only([]);
        }
        Ok(Api::Outside(
            builder.build().map_err(|error| unreachable(&url, error))?,
            url,
        ))
    }

    async fn exchange(
        &self,
        method: Method,
        target: &str,
        body: Bytes,
    ) -> Result<(u32, Bytes), Failure> {
        let (client, url) = match self {
            Api::Cluster(admin) => {
                let response = admin.call_registry(method.as_str(), target, body).await?;
                return Ok((response.status, response.body));
            }
            Api::Outside(client, url) => (client, url),
        };
        let mut request = client
            .request(
                method,
                format!("{}{target}", url.as_str().trim_end_matches('/')),
            )
            .header("content-type", "application/vnd.schemaregistry.v1+json")
            .header("confluent-accept-unknown-properties", "true");
        if let Some(token) = variable("TIMBERLINE_REGISTRY_TOKEN") {
            request = request.bearer_auth(token);
        }
        let mut response = request
            .body(body)
            .send()
            .await
            .map_err(|error| unreachable(url, error))?;
        let mut body = Vec::new();
        while let Some(chunk) = response
            .chunk()
            .await
            .map_err(|error| unreachable(url, error))?
        {
            body.extend(chunk);
            if body.len() > RESPONSE_BYTES_MAX {
                return Err(Failure::failed(format!(
                    "the registry's response exceeds {RESPONSE_BYTES_MAX} bytes"
                )));
            }
        }
        Ok((response.status().as_u16().into(), body.into()))
    }

    /// The outer error means that the registry cannot be used at all.
    pub(super) async fn request(
        &self,
        method: Method,
        target: &str,
        body: Option<&Value>,
    ) -> Result<Result<Value, Refusal>, Failure> {
        let body = body.map(Value::to_string).unwrap_or_default();
        let (status, body) = Box::pin(self.exchange(method, target, body.into())).await?;
        let Ok(json) = serde_json::from_slice::<Value>(&body) else {
            return Err(Failure::failed(format!(
                "the registry responded with HTTP {status} and no JSON"
            ))
            .next("Check the registry's URL and credentials."));
        };
        if status == 200 {
            return Ok(Ok(json));
        }
        let message = printable(&format!(
            "{:.4000} (error code {})",
            text(&json, "message"),
            json["error_code"].as_u64().unwrap_or(status.into())
        ))
        .to_string();
        match status {
            403..=405 | 409 | 422 => Ok(Err(Refusal { status, message })),
            _ => Err(Failure::failed(message)),
        }
    }

    /// Whether the registry implements an optional path. A refusal or an outage is an error.
    pub(super) async fn supports(&self, target: &str) -> Result<bool, Failure> {
        match Box::pin(self.exchange(Method::GET, target, Bytes::new()))
            .await?
            .0
        {
            200 => Ok(true),
            400 | 404 | 405 | 422 | 501 => Ok(false),
            _ => self.get(target).await.map(|_| true),
        }
    }

    pub(super) async fn get(&self, target: &str) -> Result<Value, Failure> {
        Ok(self.request(Method::GET, target, None).await??)
    }

    /// `None` if it does not exist.
    pub(super) async fn find(&self, target: &str) -> Result<Option<Value>, Failure> {
        match self.request(Method::GET, target, None).await? {
            Err(Refusal { status: 404, .. }) => Ok(None),
            found => Ok(Some(found?)),
        }
    }

    pub(super) async fn list(&self, target: &str) -> Result<Vec<Value>, Failure> {
        match self.get(target).await? {
            Value::Array(all) => Ok(all),
            _ => Err(Failure::failed(format!(
                "the registry's response to {target} is not a list"
            ))),
        }
    }

    pub(super) async fn send(
        &self,
        method: Method,
        target: &str,
        body: &Value,
    ) -> Result<Value, Failure> {
        Ok(self.request(method, target, Some(body)).await??)
    }

    pub(super) async fn delete(&self, target: &str) -> Result<Value, Failure> {
        Ok(self.request(Method::DELETE, target, None).await??)
    }
}
