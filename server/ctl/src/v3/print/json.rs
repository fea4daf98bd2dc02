//! The `json` format. It is Go's encoding of the generated structs, not protobuf's JSON mapping:
//! numbers and enums are plain numbers, and fields keep their protobuf names.

use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, Value};
use quorate_proto as pb;

use crate::output;

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(pb::DESCRIPTORS).expect("generated descriptors"));

pub(in crate::v3) trait Named: Message + Sized {
    const NAME: &'static str;
}

pub(in crate::v3) trait Response: Named {
    fn header(&self) -> Option<pb::ResponseHeader>;
}

/// Before the semicolon come the types whose protobuf name differs from their Rust name.
macro_rules! responses {
    ($($message:ident $name:expr),* ; $($plain:ident)*) => {
        $(responses!(@one $message $name);)*
        $(responses!(@one $plain stringify!($plain));)*
    };
    (@one $message:ident $name:expr) => {
        impl Named for pb::$message {
            const NAME: &'static str = concat!("etcdserverpb.", $name);
        }

        impl Response for pb::$message {
            fn header(&self) -> Option<pb::ResponseHeader> {
                self.header
            }
        }
    };
}

responses! {
    HashKvResponse "HashKVResponse";
    RangeResponse PutResponse DeleteRangeResponse TxnResponse LeaseRevokeResponse
    LeaseGrantResponse LeaseKeepAliveResponse LeaseLeasesResponse LeaseTimeToLiveResponse
    MemberAddResponse MemberRemoveResponse MemberUpdateResponse MemberPromoteResponse
    MemberListResponse MoveLeaderResponse AlarmResponse StatusResponse AuthStatusResponse
    AuthUserAddResponse AuthUserGetResponse AuthUserListResponse AuthUserDeleteResponse
    AuthUserChangePasswordResponse AuthUserGrantRoleResponse AuthUserRevokeRoleResponse
    AuthRoleAddResponse AuthRoleGetResponse AuthRoleListResponse AuthRoleDeleteResponse
    AuthRoleGrantPermissionResponse AuthRoleRevokePermissionResponse
}

impl Named for pb::ResponseHeader {
    const NAME: &'static str = "etcdserverpb.ResponseHeader";
}

impl Named for pb::Event {
    const NAME: &'static str = "mvccpb.Event";
}

pub(in crate::v3) fn to_json<M: Named>(message: &M) -> String {
    let descriptor = POOL.get_message_by_name(M::NAME).expect("a known message");
    let mut dynamic = DynamicMessage::new(descriptor);
    dynamic.transcode_from(message).expect("its own descriptor");
    let mut json = String::new();
    write_message(&mut json, &dynamic);
    json
}

/// The members of a header's object, each followed by a comma, for the structs that embed it.
pub(in crate::v3) fn header_members(header: Option<pb::ResponseHeader>) -> String {
    match to_json(&header.unwrap_or_default()).trim_matches(['{', '}']) {
        "" => String::new(),
        members => format!("{members},"),
    }
}

/// Leaves out the fields that have their default values.
fn write_message(json: &mut String, message: &DynamicMessage) {
    json.push('{');
    for (position, (field, value)) in message.fields().enumerate() {
        if position > 0 {
            json.push(',');
        }
        // The only `oneof` in a response is that of a transaction's results.
        let is_wrapped = field.containing_oneof().is_some();
        if is_wrapped {
            json.push_str(r#""Response":{"#);
        }
        json.extend(["\"", field.name(), "\":"]);
        write_value(json, value);
        if is_wrapped {
            json.push('}');
        }
    }
    json.push('}');
}

fn write_value(json: &mut String, value: &Value) {
    match value {
        Value::Bool(value) => json.push_str(&value.to_string()),
        Value::I32(number) | Value::EnumNumber(number) => json.push_str(&number.to_string()),
        Value::I64(number) => json.push_str(&number.to_string()),
        Value::U32(number) => json.push_str(&number.to_string()),
        Value::U64(number) => json.push_str(&number.to_string()),
        Value::String(text) => json.push_str(&output::to_json(text)),
        Value::Bytes(bytes) => json.extend(["\"", STANDARD.encode(bytes).as_str(), "\""]),
        Value::Message(message) => write_message(json, message),
        Value::List(items) => {
            json.push('[');
            for (position, item) in items.iter().enumerate() {
                if position > 0 {
                    json.push(',');
                }
                write_value(json, item);
            }
            json.push(']');
        }
        // etcd's messages have none of these.
        Value::F32(_) | Value::F64(_) | Value::Map(_) => json.push_str("null"),
    }
}
