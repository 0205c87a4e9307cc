//! The certificates and the token of the soak test's cluster.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Result, anyhow, ensure};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::json;
use timberline_workload::ClusterOptions;

/// The subject, issuer and audience of the token.
const SERVICE: &str = "service";
const ISSUER: &str = "timberline-drill";
const AUDIENCE: &str = "timberline";
/// Exceeds the duration of any drill.
const TOKEN_LIFETIME: Duration = Duration::from_hours(7 * 24);

/// Makes a cluster require TLS and logins. Returns the certificates' directory, and a token with its user.
pub fn secure(cluster: &mut ClusterOptions) -> Result<(PathBuf, (String, String))> {
    let dir = cluster.dir.join("certificates");
    let mut generate = Command::new(&cluster.program);
    generate.args(["generate", "certificates", "--client", "admin", "--output"]);
    let ran = generate.arg(&dir).output()?;
    ensure!(ran.status.success(), "{ran:?}");
    let files = [
        ("tls.certificate_file", "broker.pem"),
        ("tls.key_file", "broker.key"),
        ("tls.ca_file", "ca.pem"),
        ("access.token_keys_file", "jwks.json"),
    ];
    let files = files.map(|(key, name)| format!("{key}={}", dir.join(name).display()));
    let listeners = ["grpc", "kafka", "http", "peer"].map(|name| format!("tls.{name}=required"));
    let access = [
        "tls.client_certificates=false".to_owned(),
        "access.mode=enforce".to_owned(),
        "access.super_users=admin".to_owned(),
        format!("access.token_issuer={ISSUER}"),
        format!("access.token_audience={AUDIENCE}"),
    ];
    for setting in files.into_iter().chain(listeners).chain(access) {
        cluster.flags.extend(["--set".to_owned(), setting]);
    }
    let token = token(&dir.join("jwks.json"))?;
    Ok((dir, (token, SERVICE.to_owned())))
}

/// Signs a token as an identity provider would, and writes the verification key.
fn token(keys: &Path) -> Result<String> {
    let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
    let failed = |error| anyhow!("signing a token: {error}");
    let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).map_err(failed)?;
    // An uncompressed point is the byte 0x04 followed by both coordinates.
    let (x, y) = pair.public_key().as_ref()[1..].split_at(32);
    let key = json!({"kty": "EC", "crv": "P-256", "x": encode(x), "y": encode(y)});
    std::fs::write(keys, json!({"keys": [key]}).to_string())?;
    let until = (SystemTime::now().duration_since(UNIX_EPOCH)? + TOKEN_LIFETIME).as_secs();
    let claims = json!({"iss": ISSUER, "aud": AUDIENCE, "exp": until, "sub": SERVICE});
    let header = encode(br#"{"alg":"ES256"}"#);
    let text = format!("{header}.{}", encode(claims.to_string().as_bytes()));
    let signature = pair
        .sign(&SystemRandom::new(), text.as_bytes())
        .map_err(failed)?;
    Ok(format!("{text}.{}", encode(signature.as_ref())))
}
