// Generates requests in etcd's numbering. Some are invalid.

package etcd

import (
	"bytes"
	"math"
	"math/rand/v2"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protopath"
	"google.golang.org/protobuf/reflect/protorange"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// keys is sorted. It has twelve entries because etcd's order of ties is undefined for longer results.
var keys = []string{
	"\x00", "a", "a\x00", "a/1", "a/2", "a0", "b", "b/1", "b/" + strings.Repeat("k", 100), "b\xff", "c", "\xff\xff",
}

var leases = []int64{1, 256, -7, math.MaxInt64}

// longTTL is longer than any run, in seconds: two servers would not expire a lease at the same step.
const longTTL = 100_000

type generator struct {
	*rand.Rand
	revisions
}

func pick[T any](g *generator, choices ...T) T { return choices[g.IntN(len(choices))] }

// maybe returns value once in n calls, and otherwise the zero value.
func maybe[T any](g *generator, n int, value T) (zero T) {
	if g.oneIn(n) {
		return value
	}
	return zero
}

func (g *generator) oneIn(n int) bool { return g.IntN(n) == 0 }

func (g *generator) route() route {
	return route{endpoint: g.IntN(2), json: g.oneIn(4), protoNames: g.oneIn(2), enumNumbers: g.oneIn(2)}
}

func (g *generator) key() []byte {
	if g.oneIn(80) {
		return nil
	}
	return []byte(pick(g, keys...))
}

// span returns one key, all keys from one on, or a range, which may be empty or inverted.
func (g *generator) span() (key, end []byte) {
	key, end = g.key(), g.key()
	if bytes.Compare(key, end) > 0 && !g.oneIn(6) {
		key, end = end, key
	}
	return key, pick(g, nil, []byte{0}, end, end)
}

// value includes a size that stores keep apart from the commit record.
func (g *generator) value() []byte {
	return []byte(pick(g, "", "x", "y", "xy", "\x00\xfe\xff", strings.Repeat("v", 300)))
}

func (g *generator) lease() int64 { return pick(g, leases...) }

func (g *generator) recentRevision() int64 { return max(1, g.current()-g.Int64N(12)) }

func (g *generator) revision() int64 {
	if g.oneIn(4) {
		return pick(g, -1, 0, 1, g.compacted-1, g.compacted, future)
	}
	return g.recentRevision()
}

// enum returns one of count values, or rarely an undefined one.
func (g *generator) enum(count int32) int32 { return g.Int32N(count) + maybe(g, 80, count) }

func hasUndefinedEnum(request proto.Message) (found bool) {
	_ = protorange.Range(request.ProtoReflect(), func(path protopath.Values) error {
		last := path.Index(-1)
		number, isEnum := last.Value.Interface().(protoreflect.EnumNumber)
		if field := last.Step.FieldDescriptor(); isEnum && field != nil {
			found = found || field.Enum().Values().ByNumber(number) == nil
		}
		return nil
	})
	return found
}

func (g *generator) rangeRequest() *pb.RangeRequest {
	key, end := g.span()
	return &pb.RangeRequest{
		Key:               key,
		RangeEnd:          end,
		Limit:             maybe(g, 2, pick[int64](g, 1, 1, 2, 3, 5, -1, math.MaxInt64)),
		Revision:          maybe(g, 3, g.revision()),
		SortOrder:         pb.RangeRequest_SortOrder(g.enum(3)),
		SortTarget:        maybe(g, 2, pb.RangeRequest_SortTarget(g.enum(5))),
		Serializable:      g.oneIn(5),
		KeysOnly:          g.oneIn(5),
		CountOnly:         g.oneIn(10),
		MinModRevision:    maybe(g, 10, g.revision()),
		MaxModRevision:    maybe(g, 10, g.revision()),
		MinCreateRevision: maybe(g, 10, g.revision()),
		MaxCreateRevision: maybe(g, 10, g.revision()),
	}
}

// rangeStreamRequest is rarely sorted or filtered, which etcd refuses. It has no target without an
// order, because etcd would sort each chunk alone.
func (g *generator) rangeStreamRequest() *pb.RangeRequest {
	request := g.rangeRequest()
	if request.SortOrder == pb.RangeRequest_NONE || !g.oneIn(4) {
		request.SortOrder, request.SortTarget = pick(g, pb.RangeRequest_NONE, pb.RangeRequest_ASCEND), pb.RangeRequest_KEY
	}
	return request
}

func (g *generator) putRequest() *pb.PutRequest {
	put := &pb.PutRequest{Key: g.key(), PrevKv: g.oneIn(2), IgnoreValue: g.oneIn(12), IgnoreLease: g.oneIn(12)}
	if !put.IgnoreValue || g.oneIn(8) {
		put.Value = g.value()
	}
	if !put.IgnoreLease || g.oneIn(3) {
		put.Lease = maybe(g, 3, g.lease())
	}
	return put
}

func (g *generator) deleteRequest() *pb.DeleteRangeRequest {
	key, end := g.span()
	return &pb.DeleteRangeRequest{Key: key, RangeEnd: maybe(g, 2, end), PrevKv: g.oneIn(2)}
}

func (g *generator) comparison() *pb.Compare {
	c := pick(g,
		&pb.Compare{Target: pb.Compare_VERSION, TargetUnion: &pb.Compare_Version{Version: g.Int64N(4)}},
		&pb.Compare{Target: pb.Compare_CREATE, TargetUnion: &pb.Compare_CreateRevision{CreateRevision: g.revision()}},
		&pb.Compare{Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{ModRevision: g.revision()}},
		&pb.Compare{Target: pb.Compare_VALUE, TargetUnion: &pb.Compare_Value{Value: g.value()}},
		&pb.Compare{Target: pb.Compare_LEASE, TargetUnion: &pb.Compare_Lease{Lease: g.lease()}},
		// An operand of another type counts as zero.
		&pb.Compare{Target: pb.Compare_CompareTarget(g.enum(5)), TargetUnion: &pb.Compare_Version{Version: 1}},
	)
	key, end := g.span()
	c.Key, c.RangeEnd, c.Result = key, maybe(g, 3, end), pb.Compare_CompareResult(g.enum(4))
	return c
}

func (g *generator) txnRequest(depth int, deletes bool) *pb.TxnRequest {
	txn := &pb.TxnRequest{Success: g.branch(depth, deletes), Failure: g.branch(depth, deletes)}
	for range g.IntN(3) {
		txn.Compare = append(txn.Compare, g.comparison())
	}
	if g.oneIn(60) {
		txn.Compare = slices.Repeat([]*pb.Compare{g.comparison()}, 126+g.IntN(4))
	}
	return txn
}

// branch avoids the two deletions that escape etcd's check for duplicate keys, and can crash it: one
// without an upper bound, and one in a nested transaction that follows another.
func (g *generator) branch(depth int, deletes bool) (operations []*pb.RequestOp) {
	nestedDeletes := deletes
	for range g.IntN(depth + 3) {
		operation := &pb.RequestOp{}
		switch kind := g.IntN(200); {
		case kind == 0:
		case kind < 30 && depth > 0:
			operation.Request = &pb.RequestOp_RequestTxn{RequestTxn: g.txnRequest(depth-1, nestedDeletes)}
			nestedDeletes = false
		case kind < 55 && deletes:
			deletion := g.deleteRequest()
			deletion.RangeEnd = bytes.TrimLeft(deletion.RangeEnd, "\x00")
			operation.Request = &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: deletion}
		case kind < 125:
			operation.Request = &pb.RequestOp_RequestPut{RequestPut: g.putRequest()}
		default:
			operation.Request = &pb.RequestOp_RequestRange{RequestRange: g.rangeRequest()}
		}
		operations = append(operations, operation)
	}
	return operations
}

// oneKeyTxn has the shape of Kubernetes' writes, for which a gateway has a path of its own.
func (g *generator) oneKeyTxn() *pb.TxnRequest {
	comparison, put, get := g.comparison(), g.putRequest(), g.rangeRequest()
	comparison.Key, comparison.RangeEnd, get.Key, get.RangeEnd = put.Key, nil, put.Key, nil
	deletion := &pb.DeleteRangeRequest{Key: put.Key, PrevKv: put.PrevKv}
	read := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: get}}
	write := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}}
	if g.oneIn(4) {
		write.Request = &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: deletion}
	}
	branches := [][]*pb.RequestOp{{}, {read}, {write}, {write}, {read, write, read}}
	return &pb.TxnRequest{Compare: []*pb.Compare{comparison}, Success: pick(g, branches...), Failure: pick(g, branches...)}
}

func (g *generator) watchRequest() *pb.WatchCreateRequest {
	key, end := g.span()
	request := &pb.WatchCreateRequest{
		Key:            key,
		RangeEnd:       end,
		StartRevision:  pick(g, 0, g.current()+1, g.recentRevision(), min(g.revision(), g.current())),
		ProgressNotify: g.oneIn(3),
		PrevKv:         g.oneIn(2),
		WatchId:        maybe(g, 3, g.Int64N(5)),
		Fragment:       g.oneIn(3),
	}
	for g.oneIn(3) {
		request.Filters = append(request.Filters, pb.WatchCreateRequest_FilterType(g.enum(2)))
	}
	return request
}
