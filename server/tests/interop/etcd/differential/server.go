// Calls one server. Responses and errors of both transports become JSON objects.

package main

import (
	"context"
	"encoding/json"
	"net/http"
	"reflect"
	"strconv"
	"strings"

	"github.com/gogo/protobuf/jsonpb"
	"github.com/gogo/protobuf/proto"
	pb "go.etcd.io/etcd/etcdserver/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
)

type (
	message = proto.Message
	object  = map[string]any
)

type method struct {
	name, path string
	response   message
}

var (
	rangeMethod      = method{"KV/Range", "kv/range", &pb.RangeResponse{}}
	putMethod        = method{"KV/Put", "kv/put", &pb.PutResponse{}}
	deleteMethod     = method{"KV/DeleteRange", "kv/deleterange", &pb.DeleteRangeResponse{}}
	txnMethod        = method{"KV/Txn", "kv/txn", &pb.TxnResponse{}}
	compactMethod    = method{"KV/Compact", "kv/compaction", &pb.CompactionResponse{}}
	grantMethod      = method{"Lease/LeaseGrant", "lease/grant", &pb.LeaseGrantResponse{}}
	revokeMethod     = method{"Lease/LeaseRevoke", "lease/revoke", &pb.LeaseRevokeResponse{}}
	leasesMethod     = method{"Lease/LeaseLeases", "lease/leases", &pb.LeaseLeasesResponse{}}
	timeToLiveMethod = method{
		"Lease/LeaseTimeToLive", "lease/timetolive", &pb.LeaseTimeToLiveResponse{}}
	// A stream with one message each way is the same on the wire as a unary call.
	keepAliveMethod = method{
		"Lease/LeaseKeepAlive", "lease/keepalive", &pb.LeaseKeepAliveResponse{}}
)

type server struct {
	name, url  string
	connection *grpc.ClientConn
}

func dial(name, url string) *server {
	limit := grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1 << 30))
	address := strings.TrimPrefix(url, "http://")
	return &server{name, url, must(grpc.Dial(address, grpc.WithInsecure(), limit))}
}

func (s *server) callGRPC(m method, request message) object {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	response := reflect.New(reflect.TypeOf(m.response).Elem()).Interface().(message)
	if err := s.connection.Invoke(ctx, "/etcdserverpb."+m.name, request, response); err != nil {
		return errorObject(err)
	}
	return toObject(response)
}

func errorObject(err error) object {
	return object{"code": status.Code(err).String(), "error": status.Convert(err).Message()}
}

func (s *server) callGateway(m method, request message) object {
	return s.callJSON(m.path, toJSON(request))
}

func (s *server) callJSON(path, body string) (result object) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	response := s.post(ctx, path, body)
	defer response.Body.Close()
	check(json.NewDecoder(response.Body).Decode(&result))
	result["HTTP status"] = response.StatusCode
	result["Content-Type"] = response.Header.Get("Content-Type")
	return result
}

func (s *server) post(ctx context.Context, path, body string) *http.Response {
	request := must(http.NewRequest("POST", s.url+"/v3/"+path, strings.NewReader(body)))
	return must(http.DefaultClient.Do(request.WithContext(ctx)))
}

func toJSON(request message) string {
	// Vary the spelling, in the same way for both servers.
	size := proto.Size(request)
	style := jsonpb.Marshaler{OrigName: size&1 == 0, EnumsAsInts: size&2 == 0}
	return must(style.MarshalToString(request))
}

func toObject(response message) (result object) {
	text := must((&jsonpb.Marshaler{OrigName: true}).MarshalToString(response))
	check(json.Unmarshal([]byte(text), &result))
	return result
}

// Parses a 64-bit field, which JSON holds as a string, or omits if it is zero.
func integer(field any) int64 {
	if field == nil {
		return 0
	}
	return must(strconv.ParseInt(field.(string), 10, 64))
}

func revisionOf(response object) int64 {
	header, _ := response["header"].(object)
	return integer(header["revision"])
}
