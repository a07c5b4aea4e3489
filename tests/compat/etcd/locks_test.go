// Compares the Lock and Election services. Contenders queue one by one, so their order is fixed.

package etcd

import (
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/protobuf/proto"
)

const unknownLease = 999

// queueName lies among the other keys, so that watchers see the queue.
var queueName = []byte("b/queue")

type contender struct {
	*call
	lease int64
	key   []byte
}

func (r *run) contendForLock() {
	request := func(lease int64) proto.Message { return &lockpb.LockRequest{Name: queueName, Lease: lease} }
	queue := r.enqueue(lock, request)
	for index, holder := range queue {
		if index > 0 {
			r.finish(holder.call)
		}
		r.compareState()
		r.checkBlocked(queue[index+1:])
		if r.oneIn(2) {
			r.do(unlock, &lockpb.UnlockRequest{Key: holder.key})
		}
		r.do(leaseRevoke, &pb.LeaseRevokeRequest{ID: holder.lease})
	}
	r.do(unlock, &lockpb.UnlockRequest{Key: maybe(&r.generator, 2, queue[0].key)})
}

func (r *run) holdElection() {
	name := &electionpb.LeaderRequest{Name: queueName}
	r.do(leader, name)
	queue := r.enqueue(campaign, func(lease int64) proto.Message {
		return &electionpb.CampaignRequest{Name: queueName, Lease: lease, Value: r.value()}
	})
	observer := r.begin(observe, name)
	defer observer.cancel()
	for index, winner := range queue {
		if index > 0 {
			r.finish(winner.call)
		}
		r.compareNext(observer)
		created := r.get(r.reference, string(winner.key)).Kvs[0].CreateRevision
		key := &electionpb.LeaderKey{Name: queueName, Key: winner.key, Rev: created, Lease: winner.lease}
		stale := &electionpb.LeaderKey{Name: queueName, Key: winner.key, Rev: created - 1, Lease: winner.lease}
		r.do(proclaim, &electionpb.ProclaimRequest{Leader: maybe(&r.generator, 2, stale)})
		r.do(resign, &electionpb.ResignRequest{Leader: maybe(&r.generator, 2, stale)})
		r.do(proclaim, &electionpb.ProclaimRequest{Leader: key, Value: r.value()})
		r.compareNext(observer)
		r.do(leader, name)
		r.checkBlocked(queue[index+1:])
		if r.oneIn(2) {
			r.do(resign, &electionpb.ResignRequest{Leader: key})
		}
		r.do(leaseRevoke, &pb.LeaseRevokeRequest{ID: winner.lease})
	}
}

// enqueue returns up to three contenders, with leases in random order. The first one's call has finished.
func (r *run) enqueue(m method, request func(lease int64) proto.Message) (queue []contender) {
	// No revision may have more keys than `keys` has.
	r.do(kvDelete, &pb.DeleteRangeRequest{Key: []byte(keys[6]), RangeEnd: []byte(keys[9])})
	r.do(m, request(unknownLease))
	for index, offset := range r.Perm(1 + r.IntN(3)) {
		lease := int64(0xabc + offset)
		key := fmt.Sprintf("%s/%x", queueName, lease)
		r.do(leaseGrant, &pb.LeaseGrantRequest{ID: lease, TTL: longTTL})
		c := r.begin(m, request(lease))
		queue = append(queue, contender{c, lease, []byte(key)})
		if index == 0 {
			r.finish(c)
		} else if eventually(func() bool { return r.get(r.reference, key).Count+r.get(r.subject, key).Count == 2 }) {
			r.recordWrite(c, r.get(r.subject, key).Kvs[0].ModRevision)
		} else {
			r.abort("%v: the key %s does not appear", c, key)
		}
	}
	return queue
}

func (r *run) checkBlocked(waiters []contender) {
	for _, waiter := range waiters {
		if len(waiter.subject) > 0 {
			r.abort("%v: returned while another contender is ahead: %v", waiter.call, <-waiter.subject)
		}
	}
}
