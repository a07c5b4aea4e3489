// Sends a request over gRPC or JSON. Requests use the connection of etcd's client directly, because
// its higher layer cannot express invalid ones.

package etcd

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"reflect"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
)

type response interface {
	proto.Message
	GetHeader() *pb.ResponseHeader
}

type method struct {
	grpc, path string
	response   response
}

var (
	kvRange         = method{"/etcdserverpb.KV/Range", "kv/range", &pb.RangeResponse{}}
	kvRangeStream   = method{"/etcdserverpb.KV/RangeStream", "kv/rangestream", &pb.RangeResponse{}}
	kvPut           = method{"/etcdserverpb.KV/Put", "kv/put", &pb.PutResponse{}}
	kvDelete        = method{"/etcdserverpb.KV/DeleteRange", "kv/deleterange", &pb.DeleteRangeResponse{}}
	kvTxn           = method{"/etcdserverpb.KV/Txn", "kv/txn", &pb.TxnResponse{}}
	kvCompact       = method{"/etcdserverpb.KV/Compact", "kv/compaction", &pb.CompactionResponse{}}
	watch           = method{"/etcdserverpb.Watch/Watch", "watch", &pb.WatchResponse{}}
	leaseGrant      = method{"/etcdserverpb.Lease/LeaseGrant", "lease/grant", &pb.LeaseGrantResponse{}}
	leaseRevoke     = method{"/etcdserverpb.Lease/LeaseRevoke", "lease/revoke", &pb.LeaseRevokeResponse{}}
	leaseKeepAlive  = method{"/etcdserverpb.Lease/LeaseKeepAlive", "lease/keepalive", &pb.LeaseKeepAliveResponse{}}
	leaseTimeToLive = method{"/etcdserverpb.Lease/LeaseTimeToLive", "lease/timetolive", &pb.LeaseTimeToLiveResponse{}}
	leaseList       = method{"/etcdserverpb.Lease/LeaseLeases", "lease/leases", &pb.LeaseLeasesResponse{}}
	lock            = method{"/v3lockpb.Lock/Lock", "lock/lock", &lockpb.LockResponse{}}
	unlock          = method{"/v3lockpb.Lock/Unlock", "lock/unlock", &lockpb.UnlockResponse{}}
	campaign        = method{"/v3electionpb.Election/Campaign", "election/campaign", &electionpb.CampaignResponse{}}
	proclaim        = method{"/v3electionpb.Election/Proclaim", "election/proclaim", &electionpb.ProclaimResponse{}}
	leader          = method{"/v3electionpb.Election/Leader", "election/leader", &electionpb.LeaderResponse{}}
	observe         = method{"/v3electionpb.Election/Observe", "election/observe", &electionpb.LeaderResponse{}}
	resign          = method{"/v3electionpb.Election/Resign", "election/resign", &electionpb.ResignResponse{}}
)

var largeResponses = grpc.MaxCallRecvMsgSize(1 << 30)

// A route selects an endpoint and an encoding.
type route struct {
	endpoint                      int
	json, protoNames, enumNumbers bool
}

// A server is one etcd, or the gateways of one cluster.
type server struct {
	addresses []string
	clients   []*clientv3.Client
	// mutate alters each response, to test the comparison.
	mutate func(proto.Message)
}

// An outcome is a response or an error.
type outcome struct {
	response response
	err      error
}

func connect(t *testing.T, addresses ...string) *server {
	s := &server{addresses: addresses, mutate: func(proto.Message) {}}
	for _, address := range addresses {
		client, err := clientv3.New(clientv3.Config{Endpoints: []string{address}, Logger: zap.NewNop()})
		check(t, err)
		t.Cleanup(func() { _ = client.Close() })
		s.clients = append(s.clients, client)
	}
	return s
}

func (s *server) client(endpoint int) *clientv3.Client { return s.clients[endpoint%len(s.clients)] }

// send returns the outcomes of a request: one, or those of a stream until ctx ends.
func (s *server) send(ctx context.Context, via route, m method, request proto.Message) <-chan outcome {
	open := s.openGRPC
	if via.json {
		open = s.openJSON
	}
	outcomes := make(chan outcome, 1)
	go func() {
		if read, err := open(ctx, via, m, request); err != nil {
			outcomes <- outcome{err: err}
		} else {
			s.forward(ctx, m, read, outcomes)
		}
	}()
	return outcomes
}

// A reader fills in the next response of a call.
type reader func(response) error

func (m method) streams() bool { return m == watch || m == observe || m == leaseKeepAlive }

func (s *server) forward(ctx context.Context, m method, read reader, outcomes chan<- outcome) {
	for more := true; more; {
		next := outcome{response: proto.Clone(m.response).(response)}
		if next.err = read(next.response); next.err == nil {
			s.mutate(next.response)
		}
		select {
		case outcomes <- next:
			more = next.err == nil && m.streams()
		case <-ctx.Done():
			return
		}
	}
}

func (s *server) openGRPC(ctx context.Context, via route, m method, request proto.Message) (reader, error) {
	connection := s.client(via.endpoint).ActiveConnection()
	if m == kvRangeStream {
		chunks, err := pb.NewKVClient(connection).RangeStream(ctx, request.(*pb.RangeRequest), largeResponses)
		return func(into response) error { return mergeChunks(chunks, into) }, err
	}
	if !m.streams() {
		return func(into response) error { return connection.Invoke(ctx, m.grpc, request, into, largeResponses) }, nil
	}
	stream, err := connection.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, m.grpc, largeResponses)
	if err != nil {
		return nil, err
	}
	return func(into response) error { return stream.RecvMsg(into) }, stream.SendMsg(request)
}

// mergeChunks reads a whole RangeStream, which each server may divide in its own way.
func mergeChunks(chunks pb.KV_RangeStreamClient, into response) error {
	for {
		chunk, err := chunks.Recv()
		if err == io.EOF {
			return nil
		} else if err != nil {
			return err
		} else if into.GetHeader() != nil {
			return fmt.Errorf("a chunk follows the one with the header")
		} else if len(chunk.RangeResponse.Kvs) == 0 && proto.Size(into) > 0 {
			return fmt.Errorf("an empty chunk follows the last pair")
		}
		proto.Merge(into, chunk.RangeResponse)
	}
}

func (s *server) openJSON(ctx context.Context, via route, m method, request proto.Message) (reader, error) {
	body, err := protojson.MarshalOptions{UseProtoNames: via.protoNames, UseEnumNumbers: via.enumNumbers}.Marshal(request)
	if err != nil {
		return nil, err
	}
	url := "http://" + s.addresses[via.endpoint%len(s.addresses)] + "/v3/" + m.path
	post, err := http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	// Reusing a connection would race with the cancellation of its previous request.
	post.Close = true
	reply, err := http.DefaultClient.Do(post)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { _ = reply.Body.Close() })
	decoder := json.NewDecoder(reply.Body)
	return func(into response) error {
		var object map[string]any
		if err := decoder.Decode(&object); err != nil {
			return err
		}
		if reply.StatusCode != http.StatusOK || object["error"] != nil {
			return fmt.Errorf("HTTP %d: %v", reply.StatusCode, object)
		}
		if m.streams() {
			return decodeExactly(object["result"], into)
		}
		return decodeExactly(object, into)
	}, nil
}

// decodeExactly fails unless etcd would encode the decoded message in the same way.
func decodeExactly(object any, into response) error {
	text, err := json.Marshal(object)
	if err != nil {
		return err
	}
	if err := protojson.Unmarshal(text, into); err != nil {
		return err
	}
	var expected any
	canonical := protojson.MarshalOptions{UseProtoNames: true}.Format(into)
	if json.Unmarshal([]byte(canonical), &expected) != nil || !reflect.DeepEqual(object, expected) {
		return fmt.Errorf("etcd would encode %s as %s", text, canonical)
	}
	return nil
}
