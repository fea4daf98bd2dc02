// The response fields that the console reads. In v3, bytes are Base64, 64-bit integers are
// strings, and default values are omitted.

export interface KeyValue {
  key: string;
  value?: string;
  create_revision?: string;
  mod_revision: string;
  version?: string;
  lease?: string;
}

interface RangeResponse {
  header: { revision: string };
  kvs?: KeyValue[];
  count?: string;
  more?: boolean;
}

export interface WatchResponse {
  header: { revision: string };
  watch_id?: string;
  created?: boolean;
  fragment?: boolean;
  compact_revision?: string;
  events?: { kv: KeyValue }[];
}

type MemberFigure = 'lag' | 'term' | 'applied' | 'uptimeSeconds' | 'recentElections'
  | 'leaderPriority' | 'diskFreeBytes' | 'diskTotalBytes' | 'oldestDiskOperationSeconds'
  | 'memoryBytes' | 'keys' | 'liveBytes' | 'quotaBytes' | 'continuousBackupAgeSeconds'
  | 'snapshotAgeSeconds';

export interface Member extends Partial<Record<MemberFigure, number | null>> {
  id: string;
  name: string;
  isLearner: boolean;
  error?: string;
  version?: string;
  leader?: string | null;
}

export interface Address {
  id: string;
  name: string;
  clientURLs: string[];
}

export interface Responses {
  'auth/role/get': { perm?: { permType?: string; key?: string; range_end?: string }[] };
  'auth/role/list': { roles?: string[] };
  'auth/status': { enabled?: boolean; authRevision: string };
  'auth/user/get': { roles?: string[] };
  'auth/user/list': { users?: string[] };
  'kv/range': RangeResponse;
  'kv/txn': {
    header: { revision: string };
    succeeded?: boolean;
    responses?: { response_range?: RangeResponse }[];
  };
  'lease/grant': { ID: string };
  'lease/leases': { leases?: { ID: string }[] };
  'lease/revoke': object;
  'lease/timetolive': { TTL?: string; grantedTTL?: string; keys?: string[] };
}

export interface HistoryResponse {
  revision: string;
  oldest: string;
  next: string | null;
  events: {
    type: 'PUT' | 'DELETE';
    revision: string;
    timeMs: number | null;
    kv: KeyValue;
    prev_kv?: KeyValue;
    ttl?: number;
    prevTtl?: number;
    expired?: boolean;
  }[];
}

export interface V2Node {
  key: string;
  dir?: boolean;
  ttl?: number;
  nodes?: V2Node[];
}

export interface Finding {
  check: string;
  severity: 'ok' | 'unknown' | 'warning' | 'failure';
  message: string;
  fix?: string;
  runbook?: string;
  member?: string;
  unhealthy: boolean;
}

export interface Session {
  clusterId: string;
  authEnabled: boolean;
  user: string | null;
}

export interface Health {
  id: string;
  leader: string | null;
  members: Member[];
  findings: Finding[];
  notes?: { check: string; message: string }[];
  tolerance?: { failures: number; voters: number; healthyVoters: number } | null;
}

export interface Events {
  events: { timeMs: number; kind: string; members: string[]; text: string }[];
  missing: { name: string; error: string }[];
}

export interface SpaceEntry {
  name: string;
  count: number;
  bytes: number;
}

export interface Breakdown {
  count: number;
  bytes: number;
  prefixes: SpaceEntry[];
  largest: SpaceEntry[];
}

export type Subject = { prefix: string } | { user: string };
export type LimitField = 'bytes' | 'keys' | 'callsPerSecond' | 'bytesPerSecond';
export type LimitUse = `used${Capitalize<LimitField>}`;

export type Limit = Record<LimitField | LimitUse, number | null>
  & { id: number; prefix?: string; user?: string; waiting: number; refused: number };

export interface Space {
  keys: Breakdown;
  quotaBytes: number | null;
  history: (Breakdown & { isEstimate: boolean }) | null;
  historyError: string | null;
}

export type LoadColumn = 'calls' | 'receivedBytes' | 'sentBytes' | 'meanMs' | 'maxMs' | 'watches'
  | 'events' | 'lagRevisions' | 'stalledSeconds' | 'leases' | 'leasesHeld' | 'memoryBytes'
  | 'refused' | 'denied';

/** `meanMs`, `maxMs` and `leasesHeld` may be `null` or missing, which counts as 0. */
export type LoadRow = Record<LoadColumn | 'load', number>
  & Partial<Record<'user' | 'address' | 'library' | 'method' | 'key', string>>;

export type Load = Record<'clients' | 'prefixes' | 'methods' | 'requests', LoadRow[]>
  & { refusals: Record<string, number>; limits: Limit[]; summary: { total: LoadRow } };

export type MemberLoad = { id: string; name: string; report?: Load; error?: string };

export type Point = Record<'ago' | 'v2' | 'v3' | 'delayed', number>
  & Record<'p50' | 'p99', number | null>;

export interface Traffic {
  points: Point[];
  members?: { id: string; name: string; points: Point[] }[];
  missing: string[];
}
