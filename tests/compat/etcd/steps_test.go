// The mix of steps, and those on keys and leases.

package etcd

import (
	"bytes"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func (r *run) randomStep() {
	g := &r.generator
	steps := []struct {
		weight int
		take   func()
	}{
		{40, func() { r.do(kvRange, r.rangeRequest()) }},
		{8, func() { r.do(kvRangeStream, r.rangeStreamRequest()) }},
		{30, func() { r.do(kvPut, r.putRequest()) }},
		{6, func() { r.do(kvDelete, r.deleteRequest()) }},
		{50, func() { r.do(kvTxn, r.txnRequest(r.IntN(3), true)) }},
		{15, func() { r.do(kvTxn, r.oneKeyTxn()) }},
		{10, func() {
			r.do(leaseGrant, &pb.LeaseGrantRequest{ID: r.lease(), TTL: pick[int64](g, longTTL, 9e9, 9e9+1)})
		}},
		{3, func() { r.do(leaseRevoke, &pb.LeaseRevokeRequest{ID: r.lease()}) }},
		{3, func() { r.do(leaseKeepAlive, &pb.LeaseKeepAliveRequest{ID: r.lease()}) }},
		{4, func() { r.do(leaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: r.lease(), Keys: !r.oneIn(4)}) }},
		{1, r.compareState},
		{2, func() { r.compact(r.revision()) }},
		{10, func() { r.createWatch(r.streams[r.IntN(2)], r.watchRequest()) }},
		{2, r.cancelWatches},
		{1, r.replayHistory},
		{1, r.contendForLock},
		{1, r.holdElection},
	}
	total := 0
	for _, step := range steps {
		total += step.weight
	}
	choice := r.IntN(total)
	for _, step := range steps {
		if choice -= step.weight; choice < 0 {
			step.take()
			return
		}
	}
}

func (r *run) write() {
	r.do(kvPut, &pb.PutRequest{Key: []byte(pick(&r.generator, keys...)), Value: r.value()})
}

// fill gives every lease a key.
func (r *run) fill() {
	for index, lease := range leases {
		r.do(leaseGrant, &pb.LeaseGrantRequest{ID: lease, TTL: longTTL})
		r.do(kvPut, &pb.PutRequest{Key: []byte(keys[3*index]), Value: r.value(), Lease: lease})
	}
}

func (r *run) compareState() {
	r.do(kvRange, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	r.do(leaseList, &pb.LeaseLeasesRequest{})
	for _, lease := range leases {
		r.do(leaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: lease, Keys: true})
	}
}

// compact first lets the watchers catch up, because it would cancel those that are behind.
func (r *run) compact(revision int64) {
	r.compareEvents()
	if r.do(kvCompact, &pb.CompactionRequest{Revision: revision, Physical: r.oneIn(2)}).err == nil {
		r.compacted = revision
	}
}

func (r *run) compactAll() {
	r.write()
	r.compact(r.current())
}

// largeValues exceeds the size of a request, and then that of a watch fragment.
func (r *run) largeValues() {
	r.do(kvPut, &pb.PutRequest{Key: []byte(keys[1]), Value: make([]byte, 1700<<10)})
	for _, key := range keys[1:4] {
		r.do(kvPut, &pb.PutRequest{Key: []byte(key), Value: bytes.Repeat([]byte("L"), 750<<10)})
	}
	key, end := []byte(keys[1]), []byte(keys[4])
	r.do(kvRange, &pb.RangeRequest{Key: key, RangeEnd: end})
	r.do(kvRangeStream, &pb.RangeRequest{Key: key, RangeEnd: end})
	for index, streams := range r.streams {
		r.createWatch(streams, &pb.WatchCreateRequest{Key: key, RangeEnd: end, PrevKv: true, Fragment: index == 0})
	}
	r.do(kvDelete, &pb.DeleteRangeRequest{Key: key, RangeEnd: end, PrevKv: true})
	r.compactAll()
}
