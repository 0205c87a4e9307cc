//! Message framing: the length prefix and headers.

use bytes::{BufMut, Bytes, BytesMut};

use crate::wire::{Error, Input, Output, Wire, total};

/// A Kafka API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Api {
    /// The API key.
    pub key: i16,
    /// The API's name.
    pub name: &'static str,
    /// The lowest and highest versions with a schema.
    pub versions: (i16, i16),
    /// The first flexible version (see [`crate::wire`]), or `i16::MAX` if there is none.
    pub flexible_from: i16,
}

/// The key of `ApiVersions`, whose responses always use the oldest header because they precede
/// version negotiation.
const API_VERSIONS: i16 = 18;

impl Api {
    /// Whether messages of this version are flexible.
    pub fn is_flexible(&self, version: i16) -> bool {
        version >= self.flexible_from
    }
}

/// A request type and its response.
pub trait Request: Wire {
    /// The request's API.
    const API: Api;
    /// The response type.
    type Response: Wire;
}

/// The header of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Head {
    /// The API key.
    pub key: i16,
    /// Version of the message.
    pub version: i16,
    /// Echoed in the response.
    pub correlation_id: i32,
    /// The client ID.
    pub client_id: Option<String>,
}

impl Head {
    /// Size of the API key, version and correlation ID that start every request.
    pub const FIXED: usize = 8;

    /// Splits a frame into header and body. For an unknown API or version, reads only the fixed
    /// fields.
    ///
    /// # Errors
    /// [`Error`].
    pub fn read(
        frame: Bytes,
        api: impl FnOnce(i16) -> Option<Api>,
    ) -> Result<(Head, Bytes), Error> {
        let mut input = Input::new(frame, 0, false);
        let mut head = Head {
            key: Wire::read(&mut input)?,
            version: Wire::read(&mut input)?,
            correlation_id: Wire::read(&mut input)?,
            client_id: None,
        };
        let known = api(head.key);
        let known = known.filter(|api| (0..=api.versions.1).contains(&head.version));
        let Some(api) = known else {
            return Ok((head, Bytes::new()));
        };
        head.client_id = Wire::read(&mut input)?;
        let left = input.left();
        let mut input = Input::new(
            input.take(left)?,
            head.version,
            api.is_flexible(head.version),
        );
        input.tags(|_, _| Ok(()))?;
        let left = input.left();
        Ok((head, input.take(left)?))
    }
}

/// Encodes a request with its header and length prefix.
pub fn request<R: Request>(
    request: &R,
    version: i16,
    correlation_id: i32,
    client_id: &str,
) -> Vec<Bytes> {
    let flexible = R::API.is_flexible(version);
    let mut output = Output::new(version, false);
    R::API.key.write(&mut output);
    version.write(&mut output);
    correlation_id.write(&mut output);
    Some(client_id.to_owned()).write(&mut output);
    let mut body = Output::new(version, flexible);
    body.tags(Vec::new());
    request.write(&mut body);
    body.finish()
        .into_iter()
        .for_each(|piece| output.piece(piece));
    with_length(output)
}

/// Encodes a response with its header and length prefix.
pub fn response<R: Request>(
    response: &R::Response,
    version: i16,
    correlation_id: i32,
) -> Vec<Bytes> {
    let flexible = R::API.is_flexible(version);
    let mut output = Output::new(version, flexible);
    correlation_id.write(&mut output);
    if R::API.key != API_VERSIONS {
        output.tags(Vec::new());
    }
    response.write(&mut output);
    with_length(output)
}

/// Decodes the output of [`response`], without the length prefix.
///
/// # Errors
/// [`Error`].
pub fn read_response<R: Request>(frame: Bytes, version: i16) -> Result<(i32, R::Response), Error> {
    let mut input = Input::new(frame, version, R::API.is_flexible(version));
    let correlation_id = Wire::read(&mut input)?;
    if R::API.key != API_VERSIONS {
        input.tags(|_, _| Ok(()))?;
    }
    Ok((correlation_id, Wire::read(&mut input)?))
}

/// Decodes the request body that follows the [`Head`].
///
/// # Errors
/// [`Error`].
pub fn read_request<R: Request>(message: Bytes, version: i16) -> Result<R, Error> {
    read_measured(message, version).map(|(request, _)| request)
}

/// Like [`read_request`], and also returns the memory of the request's arrays.
///
/// # Errors
/// [`Error`].
pub fn read_measured<R: Request>(message: Bytes, version: i16) -> Result<(R, usize), Error> {
    let mut input = Input::new(message, version, R::API.is_flexible(version));
    Ok((R::read(&mut input)?, input.allocated()))
}

fn with_length(output: Output) -> Vec<Bytes> {
    let mut pieces = output.finish();
    let length = total(&pieces) as u32;
    // The first buffer is small, because it holds the header.
    match pieces.first_mut() {
        Some(first) => {
            let mut begin = BytesMut::with_capacity(4 + first.len());
            begin.put_u32(length);
            begin.put_slice(first);
            *first = begin.freeze();
        }
        None => pieces.push(Bytes::from_static(&[0; 4])),
    }
    pieces
}
