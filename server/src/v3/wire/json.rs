//! The wire format of the JSON gateway. Messages are transcoded from and to protobuf by reflection.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, StatusCode};
use prost::Message as _;
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, MethodDescriptor, SerializeOptions};
use serde_json::{Deserializer, Serializer, Value};
use tonic::{Code, Result, Status};

use crate::http::reply::{self, Reply};
use crate::parse_work;

/// The part of a path after the gateway's prefix, such as `kv/range`.
pub(crate) fn gateway_path(path: &str) -> Option<&str> {
    path.strip_prefix("/v3/")
        .or_else(|| path.strip_prefix("/v3beta/"))
}

/// Copies the `Grpc-Metadata-*` headers that handlers use to their gRPC names.
pub(crate) fn adopt_metadata(headers: &mut HeaderMap) {
    for (header, name) in [
        ("grpc-metadata-authorization", "authorization"),
        ("grpc-metadata-hasleader", "hasleader"),
        ("grpc-metadata-token", "token"),
    ] {
        if let Some(value) = headers.get(header).cloned() {
            headers.append(HeaderName::from_static(name), value);
        }
    }
}

/// Transcodes the body of a unary call. An empty body is an empty message. As in etcd, text after
/// the message is ignored.
pub(crate) fn decode_request(method: &MethodDescriptor, body: &[u8]) -> Result<Bytes> {
    parse_work::count(body.len());
    let first = Deserializer::from_slice(body).into_iter().next();
    let value = first.transpose().map_err(malformed)?;
    let mut value: Value = value.unwrap_or_default();
    if value.is_null() {
        return Ok(Bytes::new());
    }
    remove_ignored(&method.input(), &mut value);
    let message = DynamicMessage::deserialize(method.input(), value).map_err(malformed)?;
    Ok(message.encode_to_vec().into())
}

/// The memory for the parsed values of a body, besides their text. A value can be two bytes long.
pub(crate) fn tree_bytes(body: &[u8]) -> usize {
    // Each object allocates a B-tree node with space for eleven fields. Commas and brackets count
    // the other values.
    let objects = memchr::memchr_iter(b'{', body).count();
    768 * objects + 128 * memchr::memchr2_iter(b',', b'[', body).count()
}

/// Removes nulls, unknown fields and line breaks in base64. The library's lenient mode would also
/// drop a misspelled enum value, and so turn a comparison into `EQUAL`.
fn remove_ignored(message: &MessageDescriptor, value: &mut Value) {
    parse_work::count(1);
    if let Value::Array(items) = value {
        for item in items {
            remove_ignored(message, item);
        }
    } else if let Value::Object(fields) = value {
        fields.retain(|name, value| {
            parse_work::count(name.len());
            let field = message
                .get_field_by_name(name)
                .or_else(|| message.get_field_by_json_name(name));
            let kind = field.map(|field| field.kind());
            if let Some(Kind::Message(inner)) = &kind {
                remove_ignored(inner, value);
            } else if let (Some(Kind::Bytes), Value::String(base64)) = (&kind, &mut *value)
                && memchr::memchr2(b'\r', b'\n', base64.as_bytes()).is_some()
            {
                base64.retain(|character| !matches!(character, '\r' | '\n'));
            }
            kind.is_some() && !value.is_null()
        });
    }
}

fn malformed(error: serde_json::Error) -> Status {
    Status::invalid_argument(format!("invalid JSON request: {error}"))
}

pub(crate) fn encode_response(method: &MethodDescriptor, protobuf: Bytes) -> Result<Vec<u8>> {
    // grpc-gateway wraps each message of a stream in `result`, and ends it with a newline.
    let (open, close) = if method.is_server_streaming() {
        ("{\"result\":", "}\n")
    } else {
        ("", "")
    };
    let mut json = Vec::with_capacity(protobuf.len() * 3 / 2 + 256);
    json.extend_from_slice(open.as_bytes());
    let options = SerializeOptions::new().use_proto_field_name(true);
    DynamicMessage::decode(method.output(), protobuf)
        .map_err(|error| Status::internal(error.to_string()))?
        .serialize_with_options(&mut Serializer::new(&mut json), &options)
        .map_err(|error| Status::internal(error.to_string()))?;
    json.extend_from_slice(close.as_bytes());
    Ok(json)
}

pub(crate) fn refusal(status: &Status) -> Reply {
    let (code, message) = (status.code() as i32, Value::from(status.message()));
    reply::json(
        http_status(status.code()),
        format!(r#"{{"error":{message},"code":{code},"message":{message}}}"#),
    )
}

pub(crate) fn stream_error(status: &Status) -> Bytes {
    let http = http_status(status.code());
    let error = serde_json::json!({"error": {
        "grpc_code": status.code() as i32,
        "http_code": http.as_u16(),
        "message": status.message(),
        "http_status": http.canonical_reason(),
    }});
    format!("{error}\n").into()
}

/// The HTTP status that etcd's JSON gateway uses for a gRPC code.
pub(crate) fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::FailedPrecondition => StatusCode::PRECONDITION_FAILED,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
