package compat

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/tikvrpc"
	"github.com/tikv/client-go/v2/tikvrpc/interceptor"
	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

func valuesOf(found map[string]kv.ValueEntry, keys [][]byte) (values [][]byte) {
	for _, key := range keys {
		values = append(values, found[string(key)].Value)
	}
	return values
}

func ignoreNotFound(err error) error {
	if tikverr.IsErrNotFound(err) {
		return nil
	}
	return err
}

// commit commits a transaction and returns the client's record of it.
func commit(ctx context.Context, txn *txnkv.KVTxn) (info transaction.TxnInfo, err error) {
	txn.SetCommitCallback(func(text string, _ error) {
		if err := json.Unmarshal([]byte(text), &info); err != nil {
			panic(err)
		}
	})
	err = txn.Commit(ctx)
	return info, err
}

func testCommitTS(t *testing.T, api kvrpcpb.APIVersion) {
	client, keys := newTxn(t, api), list("commit-ts/a", "commit-ts/b")
	txn, err := client.Begin()
	check(t, err)
	for _, key := range keys {
		check(t, txn.Set(key, key))
	}
	info, err := commit(ctx, txn)
	check(t, err)

	entry, err := client.GetSnapshot(now(t, client)).Get(ctx, keys[1], kv.WithReturnCommitTS())
	check(t, err)
	found, err := client.GetSnapshot(now(t, client)).BatchGet(ctx, keys, kv.WithReturnCommitTS())
	check(t, err)
	for _, got := range []kv.ValueEntry{entry, found[string(keys[0])], found[string(keys[1])]} {
		if got.CommitTS != info.CommitTS {
			t.Errorf("read commit timestamp %d, want %d", got.CommitTS, info.CommitTS)
		}
	}
}

func testRCCheckTS(t *testing.T, api kvrpcpb.APIVersion) {
	client, keys := newTxn(t, api), list("rc/key")
	at := func(ts uint64) *txnkv.KVSnapshot {
		snapshot := client.GetSnapshot(ts)
		snapshot.SetIsolationLevel(txnkv.RCCheckTS)
		return snapshot
	}
	write(t, client, keys, list("old"))
	between := now(t, client)
	write(t, client, keys, list("new"))

	refusedSnapshot(t, at(between), keys[0], "RcCheckTs")
	entry, err := at(now(t, client)).Get(ctx, keys[0])
	check(t, err)
	same(t, "without a newer commit", [][]byte{entry.Value}, list("new"))
}

// testPessimisticLocks checks that the client understands each way in which a lock request fails.
func testPessimisticLocks(t *testing.T, api kvrpcpb.APIVersion) {
	client, keys := newTxn(t, api), list("locks/a", "locks/b", "locks/c")
	request := func(wait int64) *kv.LockCtx { return kv.NewLockCtx(now(t, client), wait, time.Now()) }
	var txns [2]*txnkv.KVTxn
	for i := range txns {
		txn, err := client.Begin()
		check(t, err)
		defer txn.Rollback()
		txn.SetPessimistic(true)
		check(t, txn.LockKeys(ctx, request(kv.LockNoWait), keys[i]))
		txns[i] = txn
	}
	if err := txns[0].LockKeys(ctx, request(kv.LockNoWait), keys[1]); !errors.Is(err, tikverr.ErrLockAcquireFailAndNoWaitSet) {
		t.Errorf("a locked key: got error %v", err)
	}
	shared := request(kv.LockNoWait)
	shared.InShareMode = true
	refused(t, "a shared lock", txns[0].LockKeys(ctx, shared, keys[2]), "shared")

	results := make(chan error, len(txns))
	for i, txn := range txns {
		waiting := request(timeout.Milliseconds())
		go func() {
			err := txn.LockKeys(ctx, waiting, keys[1-i])
			txn.Rollback()
			results <- err
		}()
	}
	var deadlock *tikverr.ErrDeadlock
	if err := errors.Join(<-results, <-results); !errors.As(err, &deadlock) {
		t.Errorf("two transactions that wait for each other: got error %v", err)
	}
}

func testSampleStep(t *testing.T, api kvrpcpb.APIVersion) {
	client := newTxn(t, api)
	keys := list("sample/0", "sample/1", "sample/2", "sample/3", "sample/4", "sample/5", "sample/6", "sample/7")
	write(t, client, keys, keys)
	// Locks are returned regardless of the step, so this read resolves those of secondary keys.
	_, err := client.GetSnapshot(now(t, client)).BatchGet(ctx, keys)
	check(t, err)
	snapshot := client.GetSnapshot(now(t, client))
	snapshot.SetSampleStep(3)
	got, _, err := scan(snapshot, []byte("sample/"), []byte("sample0"), false)
	check(t, err)
	same(t, "every third key", got, list("sample/0", "sample/3", "sample/6"))
}

// testFollowerReads watches the responses, because the client silently falls back to the leader.
func testFollowerReads(t *testing.T, api kvrpcpb.APIVersion) {
	client, keys := newTxn(t, api), list("follower/key")
	var served atomic.Int64
	count := interceptor.NewRPCInterceptor("count", func(next interceptor.RPCInterceptorFunc) interceptor.RPCInterceptorFunc {
		return func(target string, request *tikvrpc.Request) (*tikvrpc.Response, error) {
			response, err := next(target, request)
			if err == nil && request.ReplicaRead {
				regionError, _ := response.GetRegionError()
				region, err := client.GetPDClient().GetRegion(ctx, keys[0])
				if err == nil && regionError == nil && request.Peer.GetStoreId() != region.Leader.GetStoreId() {
					served.Add(1)
				}
			}
			return response, err
		}
	})
	for round := range 10 {
		value := list(fmt.Sprint(round))
		write(t, client, keys, value)
		snapshot := client.GetSnapshot(now(t, client))
		snapshot.SetReplicaRead(kv.ReplicaReadFollower)
		snapshot.SetRPCInterceptor(count)
		entry, err := snapshot.Get(ctx, keys[0])
		check(t, err)
		same(t, "get from a follower", [][]byte{entry.Value}, value)
		_, values, err := scan(snapshot, keys[0], []byte("follower0"), false)
		check(t, err)
		same(t, "scan from a follower", values, value)
	}
	if served.Load() < 5 {
		t.Errorf("followers served %d of 10 gets", served.Load())
	}
}

func testSplitAndScatter(t *testing.T, api kvrpcpb.APIVersion) {
	client, keys := newTxn(t, api), list("scatter/1", "scatter/2", "scatter/3")
	write(t, client, keys, keys)
	regions, err := client.SplitRegions(ctx, keys, true, nil)
	check(t, err)
	if len(regions) != len(keys) {
		t.Errorf("got regions %v for %d keys", regions, len(keys))
	}
	for _, region := range regions {
		check(t, client.WaitScatterRegionFinish(ctx, region, 0))
	}
	for _, key := range keys {
		eventually(t, func() error {
			region, err := client.GetPDClient().GetRegion(ctx, key)
			if err != nil || region == nil || string(region.Meta.GetStartKey()) != string(key) {
				return fmt.Errorf("no region starts at %q: %v, %v", key, region, err)
			}
			return nil
		})
	}
	found, err := client.GetSnapshot(now(t, client)).BatchGet(ctx, keys)
	check(t, err)
	same(t, "after the split", valuesOf(found, keys), keys)
}

func testGC(t *testing.T) {
	client, keys := newTxn(t, v1), list("gc/key")
	write(t, client, keys, list("old"))
	old := now(t, client)
	write(t, client, keys, list("new"))

	// GC must roll back a transaction that was abandoned after its prewrite.
	abandoned, err := client.Begin()
	check(t, err)
	check(t, abandoned.Set(keys[0], []byte("abandoned")))
	committer, err := transaction.TxnProbe{KVTxn: abandoned}.NewCommitter(0)
	check(t, err)
	committer.SetLockTTL(3600 * 1000)
	check(t, committer.PrewriteAllMutations(ctx))

	// For a region with only pessimistic locks, the client sends an empty list of transactions.
	split(t, txnStored(v1, []byte("gc/p")), txnStored(v1, []byte("gc0")))
	pessimistic, err := client.Begin()
	check(t, err)
	defer pessimistic.Rollback()
	pessimistic.SetPessimistic(true)
	check(t, pessimistic.LockKeysWithWaitTime(ctx, kv.LockNoWait, list("gc/p1", "gc/p2")...))

	target := now(t, client)
	for _, ts := range []uint64{target, old} {
		safePoint, err := client.GC(ctx, ts)
		check(t, err)
		if safePoint != target {
			t.Errorf("GC to %d returned safe point %d, want %d", ts, safePoint, target)
		}
	}
	locks, err := tikv.StoreProbe{KVStore: client.KVStore}.ScanLocks(ctx, keys[0], []byte("gc0"), target)
	if err != nil || len(locks) > 0 {
		t.Errorf("locks after GC: %v, %v", locks, err)
	}
	entry, err := client.GetSnapshot(now(t, client)).Get(ctx, keys[0])
	check(t, err)
	same(t, "after GC", [][]byte{entry.Value}, list("new"))
	eventually(t, func() error {
		entry, err := client.GetSnapshot(old).Get(ctx, keys[0])
		if ignoreNotFound(err) != nil {
			return nil
		}
		same(t, "before the safe point", [][]byte{entry.Value}, list("old"))
		return errors.New("a read before the safe point is still served")
	})
}
