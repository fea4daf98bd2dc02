//! Names every released path whose item has moved to an internal crate. This file fails to compile
//! if a re-export is lost.

use std::any::TypeId;

#[expect(unused_imports, reason = "the paths only have to exist")]
mod released {
    use quorate::admin::findings::assess as _;
    use quorate::admin::health::is_probe as _;
    use quorate::admin::purge::PurgeProgress as _;
    use quorate::admin::status::{LoggedError as _, MemberStatus as _, PeerLink as _, Roles as _};
    use quorate::args::Trust as _;
    use quorate::backup::archive::image::encode as _;
    use quorate::backup::archive::protocol::{
        APPLIED as _, CLUSTER_ID as _, CURRENT_AT as _, MARK as _, parse_position as _,
        position_text as _,
    };
    use quorate::backup::archive::{
        Archive as _, Catalog as _, Error as _, Gap as _, Location as _, Mark as _, Object as _,
        Point as _, Restored as _, Span as _, Timeline as _, now_ms as _, state_at as _,
        time_text as _,
    };
    use quorate::backup::etcd::{
        CONVERTED as _, DataDir as _, Import as _, Log as _, ReadOptions as _, Snapshot as _,
        SnapshotFile as _, Storage as _, Stores as _, Totals as _, V3Summary as _,
        bcrypt_hash as _, encode as _, limitations as _, permission as _, read_data_dir as _,
        replay as _, replay_v3 as _,
    };
    use quorate::backup::format::{
        Contents as _, Error as _, Header as _, Reader as _, VERSION as _, encode as _, hex as _,
    };
    use quorate::backup::json::parse as _;
    use quorate::backup::tree::{
        Entry as _, Export as _, Keys as _, Protection as _, Tree as _, Writer as _,
        in_order_index as _, parse as _, parse_export as _, parse_path as _, to_json as _,
        write as _,
    };
    use quorate::client::{
        AttemptError as _, Backoff as _, Failover as _, GrpcClient as _, GrpcSettings as _,
        Outgoing as _, ResponseBody as _, ResumingWatch as _, SendError as _, WatchUpdate as _,
        etcd_index as _, parse_bool as _, parse_bytes as _, parse_duration as _,
    };
    use quorate::config::{
        BODY_BYTES_MAX as _, BootstrapMethod as _, ClientTls as _, Cluster as _,
        ETCD_3_5_VERSION as _, ETCD_VERSION as _, Extended as _, Hosts as _, Invocation as _,
        Listen as _, LocalReads as _, LogFormat as _, Options as _, Origins as _, Program as _,
        ProxyOptions as _, Trust as _, UsageError as _, V3Options as _, parse as _, parse_as as _,
        parse_members as _,
    };
    use quorate::gateway::{Invocation as _, Options as _, Source as _, parse as _};
    use quorate::health::is_probe as _;
    use quorate::load::{
        Api as _, Generator as _, Plan as _, RateSearch as _, Report as _, Target as _,
        Workload as _,
    };
    use quorate::net::dns::{Dns as _, DnsError as _, Target as _, Targets as _};
    use quorate::net::listen as _;
    use quorate::proto::alarm_request::AlarmAction as _;
    use quorate::proto::compare::{CompareResult as _, CompareTarget as _, TargetUnion as _};
    use quorate::proto::event::EventType as _;
    use quorate::proto::health_check_response::ServingStatus as _;
    use quorate::proto::permission::Type as _;
    use quorate::proto::range_request::{SortOrder as _, SortTarget as _};
    use quorate::proto::request_op::Request as _;
    use quorate::proto::response_op::Response as _;
    use quorate::proto::watch_create_request::FilterType as _;
    use quorate::proto::watch_request::RequestUnion as _;
    use quorate::proto::{
        AlarmMember as _, AlarmRequest as _, AlarmResponse as _, AlarmType as _,
        AuthDisableRequest as _, AuthDisableResponse as _, AuthEnableRequest as _,
        AuthEnableResponse as _, AuthRoleAddRequest as _, AuthRoleAddResponse as _,
        AuthRoleDeleteRequest as _, AuthRoleDeleteResponse as _, AuthRoleGetRequest as _,
        AuthRoleGetResponse as _, AuthRoleGrantPermissionRequest as _,
        AuthRoleGrantPermissionResponse as _, AuthRoleListRequest as _, AuthRoleListResponse as _,
        AuthRoleRevokePermissionRequest as _, AuthRoleRevokePermissionResponse as _,
        AuthStatusRequest as _, AuthStatusResponse as _, AuthUserAddRequest as _,
        AuthUserAddResponse as _, AuthUserChangePasswordRequest as _,
        AuthUserChangePasswordResponse as _, AuthUserDeleteRequest as _,
        AuthUserDeleteResponse as _, AuthUserGetRequest as _, AuthUserGetResponse as _,
        AuthUserGrantRoleRequest as _, AuthUserGrantRoleResponse as _, AuthUserListRequest as _,
        AuthUserListResponse as _, AuthUserRevokeRoleRequest as _, AuthUserRevokeRoleResponse as _,
        AuthenticateRequest as _, AuthenticateResponse as _, CampaignRequest as _,
        CampaignResponse as _, CompactionRequest as _, CompactionResponse as _, Compare as _,
        DESCRIPTORS as _, DefragmentRequest as _, DefragmentResponse as _, DeleteRangeRequest as _,
        DeleteRangeResponse as _, Event as _, HashKvRequest as _, HashKvResponse as _,
        HashRequest as _, HashResponse as _, HealthCheckRequest as _, HealthCheckResponse as _,
        ImportRequest as _, ImportResponse as _, KeyValue as _, LeaderKey as _, LeaderRequest as _,
        LeaderResponse as _, LeaseGrantRequest as _, LeaseGrantResponse as _,
        LeaseKeepAliveRequest as _, LeaseKeepAliveResponse as _, LeaseLeasesRequest as _,
        LeaseLeasesResponse as _, LeaseRevokeRequest as _, LeaseRevokeResponse as _,
        LeaseStatus as _, LeaseTimeToLiveRequest as _, LeaseTimeToLiveResponse as _,
        LockRequest as _, LockResponse as _, Member as _, MemberAddRequest as _,
        MemberAddResponse as _, MemberListRequest as _, MemberListResponse as _,
        MemberPromoteRequest as _, MemberPromoteResponse as _, MemberRemoveRequest as _,
        MemberRemoveResponse as _, MemberUpdateRequest as _, MemberUpdateResponse as _,
        MoveLeaderRequest as _, MoveLeaderResponse as _, Permission as _, ProclaimRequest as _,
        ProclaimResponse as _, PutRequest as _, PutResponse as _, RangeRequest as _,
        RangeResponse as _, RequestOp as _, ResignRequest as _, ResignResponse as _,
        ResponseHeader as _, ResponseOp as _, SnapshotRequest as _, SnapshotResponse as _,
        StatusRequest as _, StatusResponse as _, TxnRequest as _, TxnResponse as _,
        UnlockRequest as _, UnlockResponse as _, UserAddOptions as _, WatchCancelRequest as _,
        WatchCreateRequest as _, WatchProgressRequest as _, WatchRequest as _, WatchResponse as _,
    };
    use quorate::rollout::{Progress as _, Rollout as _};
    use quorate::server::raise_files as _;
    use quorate::telemetry::logging::{
        FlushGuard as _, LogLevel as _, start as _, start_with as _,
    };
    use quorate::telemetry::systemd::{is_journal as _, notify as _, print as _};
    use quorate::usage::{Report as _, RuleUse as _, Space as _, Tally as _};
    use quorate::v2::event_stream::{Reader as _, TYPE as _, Told as _, document as _, event as _};
    use quorate::v2::headers::AGE_MS as _;
    use quorate::v2::headers::{ETCD_INDEX as _, IDEMPOTENCY_KEY as _, REQUEST as _};
    use quorate_runtime::tls::{
        Checked as _, NameRule as _, PemFile as _, Reloader as _, Renewed as _, Source as _,
        Verifier as _, Whose as _, common_name as _, explain as _, is_allowed_name as _,
        provider as _, verify_host as _,
    };
    use quorate_runtime::{DnsCache as _, LogThrottle as _, Names as _, News as _};
}

#[test]
fn all_paths_to_a_moved_type_name_one_type() {
    macro_rules! assert_one_type {
        ($first:ty, $($other:ty),+) => {
            $(assert_eq!(TypeId::of::<$first>(), TypeId::of::<$other>(), stringify!($other));)+
        };
    }
    assert_one_type!(
        quorate_client::Trust,
        quorate::config::Trust,
        quorate::args::Trust
    );
    assert_one_type!(
        quorate_util::DnsCache,
        quorate_runtime::DnsCache,
        quorate_runtime::Names
    );
    assert_one_type!(
        quorate_util::LogThrottle<u8>,
        quorate_runtime::LogThrottle<u8>,
        quorate_runtime::News<u8>
    );
    assert_one_type!(quorate_runtime::tls::NameRule, quorate_runtime::tls::Whose);
}
