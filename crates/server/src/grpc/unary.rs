//! Framing of a unary gRPC call, as specified in "gRPC over HTTP/2".
//!
//! tonic serves health and reflection, but on the decision path its streams and buffers cost a sixth of the
//! CPU time. `benches/floor.rs` measures 11.8 µs per call with them and 10.0 µs without (two cores, 8
//! connections with 16 concurrent calls each).

use crate::body_limits::BodyReservation;
use bytes::{Buf as _, Bytes};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::Status;

const CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/grpc");
/// The length of a message's prefix: a compression flag and a four-byte length.
pub const PREFIX: usize = 5;

/// A response body: one message and the trailers. It is empty if the status is in the headers.
#[derive(Debug, Default)]
pub struct UnaryBody {
    message: Option<Bytes>,
    trailers: Option<HeaderMap>,
}

/// True if the method and content type are those of a gRPC call.
pub fn is_call<B>(request: &Request<B>) -> bool {
    let kind = request.headers().get(header::CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    request.method() == Method::POST && kind.starts_with(b"application/grpc")
}

/// The response to a request that is not a gRPC call.
pub fn unsupported_media_type() -> Response<UnaryBody> {
    let mut response = Response::new(UnaryBody::default());
    *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
    response
}

/// Reads the body of a call. Returns `None` if its message exceeds `max` bytes, or if the memory budget for
/// partial bodies (`reservation`) is used up.
///
/// # Errors
/// The body broke off.
pub async fn receive(
    mut body: Incoming,
    max: usize,
    reservation: &mut BodyReservation,
) -> Result<Option<Bytes>, Status> {
    let mut all = Some(Bytes::new());
    while let Some(frame) = body.frame().await {
        let broken = |_| Status::cancelled("the message broke off");
        let Ok(data) = frame.map_err(broken)?.into_data() else { continue };
        // An oversized message is read to its end and discarded, because the caller would see a reset stream
        // as an error.
        let Some(before) = all.take() else { continue };
        let fits = before.len().saturating_add(data.len()) <= max.saturating_add(PREFIX);
        if fits && (body.is_end_stream() || is_whole_message(&before, &data) || reservation.grow(data.len()))
        {
            all = Some(append(before, data));
        }
    }
    Ok(all)
}

fn append(before: Bytes, piece: Bytes) -> Bytes {
    // The whole message nearly always arrives in one frame, which needs no copy.
    if before.is_empty() {
        return piece;
    }
    let mut all = Vec::from(before);
    all.extend_from_slice(&piece);
    all.into()
}

/// True if `piece` is a whole message. The end of the stream may still follow in a separate frame.
fn is_whole_message(before: &Bytes, piece: &Bytes) -> bool {
    let length = piece.get(1..PREFIX).and_then(|length| length.try_into().ok()).map(u32::from_be_bytes);
    let length = length.and_then(|length| usize::try_from(length).ok());
    before.is_empty() && length.is_some_and(|length| length.saturating_add(PREFIX) == piece.len())
}

/// Builds the response from a prefixed message or an error status.
pub fn reply(result: Result<Vec<u8>, Status>) -> Response<UnaryBody> {
    let message = match result {
        Ok(message) => message,
        Err(status) => return refuse(status),
    };
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
    let mut response = Response::new(UnaryBody { message: Some(message.into()), trailers: Some(trailers) });
    response.headers_mut().insert(header::CONTENT_TYPE, CONTENT_TYPE);
    response
}

/// The single message of a body, without its prefix.
pub fn message(mut all: &[u8]) -> Result<&[u8], Status> {
    if all.len() < PREFIX {
        return Err(Status::invalid_argument("the message broke off in its prefix"));
    }
    let (compressed, length) = (all.get_u8() != 0, all.get_u32());
    if compressed {
        return Err(Status::unimplemented("the message is compressed; send it as it is"));
    }
    if usize::try_from(length) != Ok(all.len()) {
        let text = format!("the message has {} bytes, not the {length} that it announced", all.len());
        return Err(Status::invalid_argument(text));
    }
    Ok(all)
}

/// A "Trailers-Only" response, with the status in the headers.
fn refuse(status: Status) -> Response<UnaryBody> {
    status.into_http()
}

impl Body for UnaryBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let next = match self.message.take() {
            Some(message) => Some(Frame::data(message)),
            None => self.trailers.take().map(Frame::trailers),
        };
        Poll::Ready(next.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.message.is_none() && self.trailers.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        let length = self.message.as_ref().map_or(0, Bytes::len);
        SizeHint::with_exact(u64::try_from(length).unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use envoy_types::pb::envoy::service::ratelimit::v3::RateLimitRequest;
    use prost::Message;
    use tonic::Code;

    /// A message with its prefix.
    fn encode(message: &impl Message) -> Vec<u8> {
        let length = u32::try_from(message.encoded_len()).unwrap();
        [&[0], &length.to_be_bytes()[..], &message.encode_to_vec()].concat()
    }

    fn read(bytes: &[u8]) -> Result<RateLimitRequest, Code> {
        message(bytes).and_then(crate::grpc::request::decode).map_err(|status| status.code())
    }

    #[test]
    fn decodes_valid_messages_and_rejects_malformed_ones() {
        let message = RateLimitRequest { domain: "api".into(), ..RateLimitRequest::default() };
        let bytes = encode(&message);
        assert_eq!(read(&bytes), Ok(message));
        assert_eq!(read(&bytes[..bytes.len() - 1]), Err(Code::InvalidArgument), "broken off");
        assert_eq!(read(&bytes[..4]), Err(Code::InvalidArgument), "broken off in the prefix");
        assert_eq!(read(&[&bytes[..], &[0]].concat()), Err(Code::InvalidArgument), "more than was announced");
        assert_eq!(read(&[&[1], &bytes[1..]].concat()), Err(Code::Unimplemented), "compressed");
        assert_eq!(read(&[0, 255, 255, 255, 255]), Err(Code::InvalidArgument), "less than was announced");
        assert_eq!(read(&[0, 0, 0, 0, 1, 255]), Err(Code::InvalidArgument), "no protobuf");
        assert_eq!(read(&[0; 5]), Ok(RateLimitRequest::default()));
    }
}
