// Compares RangeStream, which etcd has from 3.7 on. Each server chooses the size of its messages.

package main

import (
	"context"
	"io"
	"log"

	"github.com/gogo/protobuf/proto"
	pb "go.etcd.io/etcd/etcdserver/etcdserverpb"
	"google.golang.org/grpc"
)

// Debian's etcd package predates this message.
type rangeStreamResponse struct {
	Part *pb.RangeResponse `protobuf:"bytes,1,opt,name=range_response,proto3"`
}

func (r *rangeStreamResponse) Reset()         { *r = rangeStreamResponse{} }
func (r *rangeStreamResponse) String() string { return proto.CompactTextString(r) }
func (*rangeStreamResponse) ProtoMessage()    {}

func (t *test) streamRange() {
	const path = "RangeStream"
	request := t.rangeRequest()
	for !isComparableStream(request) {
		request = t.rangeRequest()
	}
	responses := [2]object{t.servers[0].streamRange(request), t.servers[1].streamRange(request)}
	t.count(path, responses[0])
	t.compare(path, request, responses)
}

// Returns the last message, with the keys of all messages.
func (s *server) streamRange(request *pb.RangeRequest) object {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	kind := &grpc.StreamDesc{ServerStreams: true}
	stream := must(s.connection.NewStream(ctx, kind, "/etcdserverpb.KV/RangeStream"))
	check(stream.SendMsg(request))
	check(stream.CloseSend())
	merged := &pb.RangeResponse{}
	for {
		var next rangeStreamResponse
		if err := stream.RecvMsg(&next); err == io.EOF {
			return toObject(merged)
		} else if err != nil {
			return errorObject(err)
		}
		if merged.Header != nil || merged.More || merged.Count != 0 {
			log.Fatalf("%s sent more than keys before its last message: %v", s.url, merged)
		}
		next.Part.Kvs = append(merged.Kvs, next.Part.Kvs...)
		merged = next.Part
	}
}
