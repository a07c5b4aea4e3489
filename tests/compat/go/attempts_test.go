package compat

import (
	"context"
	"sync"

	"github.com/pingcap/kvproto/pkg/errorpb"
	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/pingcap/kvproto/pkg/tikvpb"
	"google.golang.org/grpc"
)

// attempts counts how often each raw value may have been written.
//
// The client resends a raw write whose response is lost, and each attempt may be applied
// (docs/protocol.md). Allowing that for every write would hide real faults. So these interceptors
// watch the wire, and count the attempts that were not definitely refused.
type attempts struct {
	sync.Mutex
	counts map[string]int
}

func (a *attempts) sent(value string) {
	a.Lock()
	defer a.Unlock()
	a.counts[value]++
}

func (a *attempts) answered(value string, regionError *errorpb.Error) {
	a.Lock()
	defer a.Unlock()
	if regionError != nil && regionError.StaleCommand == nil {
		a.counts[value]--
	}
}

// take returns the count for a value and forgets it.
func (a *attempts) take(value string) int {
	a.Lock()
	defer a.Unlock()
	defer delete(a.counts, value)
	return a.counts[value]
}

func (a *attempts) unary(ctx context.Context, method string, request, response any,
	conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	swap, ok := request.(*kvrpcpb.RawCASRequest)
	if ok {
		a.sent(string(swap.Value))
	}
	err := invoke(ctx, method, request, response, conn, options...)
	if ok && err == nil {
		a.answered(string(swap.Value), response.(*kvrpcpb.RawCASResponse).RegionError)
	}
	return err
}

func (a *attempts) stream(ctx context.Context, description *grpc.StreamDesc, conn *grpc.ClientConn,
	method string, open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
	stream, err := open(ctx, description, conn, method, options...)
	if err != nil {
		return nil, err
	}
	return &watchedStream{ClientStream: stream, attempts: a}, nil
}

type watchedStream struct {
	grpc.ClientStream
	attempts *attempts
	// puts maps the ids of unanswered puts to their values.
	puts sync.Map
}

func (s *watchedStream) SendMsg(message any) error {
	if batch, ok := message.(*tikvpb.BatchCommandsRequest); ok {
		// The client has already encoded each command, so the getters would find none.
		encoded, err := batch.Marshal()
		if err != nil {
			return err
		}
		var decoded tikvpb.BatchCommandsRequest
		if err := decoded.Unmarshal(encoded); err != nil {
			return err
		}
		for i, request := range decoded.Requests {
			if put := request.GetRawPut(); put != nil {
				s.puts.Store(decoded.RequestIds[i], string(put.Value))
				s.attempts.sent(string(put.Value))
			}
		}
	}
	return s.ClientStream.SendMsg(message)
}

func (s *watchedStream) RecvMsg(message any) error {
	err := s.ClientStream.RecvMsg(message)
	if batch, ok := message.(*tikvpb.BatchCommandsResponse); ok && err == nil {
		for i, response := range batch.Responses {
			if value, ok := s.puts.LoadAndDelete(batch.RequestIds[i]); ok {
				s.attempts.answered(value.(string), response.GetRawPut().GetRegionError())
			}
		}
	}
	return err
}
