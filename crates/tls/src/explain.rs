//! Readable messages for TLS failures.

use std::io;

/// The prefix of handshake error messages.
pub const TLS_FAILED: &str = "TLS: ";

/// The error message for a plaintext connection to a TLS-only listener.
pub const TLS_ONLY: &str = "TLS: the server requires TLS, but this connection is plaintext";

/// The error message for a TLS connection to a plaintext listener.
pub const TLS_ABSENT: &str = "TLS: the server does not use TLS";

/// A failed handshake, as the content of an I/O error.
#[derive(Debug, thiserror::Error)]
#[error("{TLS_FAILED}{cause}")]
pub struct HandshakeError {
    cause: String,
    /// Whether the server uses no TLS, or only an older version.
    pub lacks_tls: bool,
}

impl HandshakeError {
    /// `None` for any other error.
    pub fn of(error: &io::Error) -> Option<&HandshakeError> {
        error.get_ref()?.downcast_ref()
    }
}

pub(crate) fn explained(error: &io::Error) -> io::Error {
    use rustls::{AlertDescription, Error};

    let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
    let lacks_tls = matches!(
        inner,
        Some(Error::InvalidMessage(_) | Error::AlertReceived(AlertDescription::ProtocolVersion))
    );
    io::Error::new(
        error.kind(),
        HandshakeError {
            cause: cause(error),
            lacks_tls,
        },
    )
}

/// Adds an explanation to an error that occurs after the handshake. In TLS 1.3, the server's
/// rejection of a client certificate may arrive that late.
pub(crate) fn after_handshake(error: io::Error) -> io::Error {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
    match inner {
        Some(rustls::Error::AlertReceived(_)) => explained(&error),
        _ => error,
    }
}

/// A readable description of a handshake failure.
fn cause(error: &io::Error) -> String {
    use rustls::{AlertDescription, CertificateError, Error};

    let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
    match inner {
        Some(Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        )) => "the server's certificate is not signed by a trusted CA".to_owned(),
        Some(Error::InvalidMessage(_)) => TLS_ABSENT[TLS_FAILED.len()..].to_owned(),
        Some(Error::AlertReceived(AlertDescription::ProtocolVersion)) => {
            format!(
                "{}, or only an older version",
                &TLS_ABSENT[TLS_FAILED.len()..]
            )
        }
        Some(Error::AlertReceived(AlertDescription::CertificateRequired)) => {
            "the server requires a client certificate".to_owned()
        }
        Some(Error::AlertReceived(alert)) => {
            format!(
                "the server rejected the connection, possibly because of the client certificate ({alert:?})"
            )
        }
        _ => error.to_string(),
    }
}
