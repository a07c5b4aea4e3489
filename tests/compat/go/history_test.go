package compat

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
	"google.golang.org/grpc"
)

const workersPerRegister = 3

var epoch = time.Now()

func clock() int64 { return int64(time.Since(epoch)) }

// register is the subject of one history: a raw key, or three keys that every transaction reads
// and writes together. Such transactions conflict with each other, so under snapshot isolation they
// must be linearizable as well.
type register struct {
	name string
	// stored has its keys in the form of region boundaries.
	stored [][]byte
	// boundaries has the keys to split at: the first before the kill, the second after it.
	boundaries [2][]byte
	// step performs one random operation. If that is a write, it writes the given value.
	step func(value string)
	// commitMode is the protocol that its transactions must have used at least once.
	commitMode string

	sync.Mutex
	history []porcupine.Operation
	// counts has the number of operations by outcome.
	counts    map[string]int
	lastError error
}

func (r *register) record(call, ret int64, op op) {
	r.Lock()
	defer r.Unlock()
	r.history = append(r.history, during(call, ret, op))
	if ret == never {
		r.counts["unknown"]++
	}
}

func (r *register) count(outcome string, err error) {
	r.Lock()
	defer r.Unlock()
	r.counts[outcome]++
	if err != nil {
		r.lastError = err
	}
}

// successes returns the number of successful reads or writes that were called after a time,
// whichever is smaller.
func (r *register) successes(after int64) int {
	r.Lock()
	defer r.Unlock()
	reads, writes := 0, 0
	for _, operation := range r.history {
		if operation.Call < after || operation.Return == never {
			continue
		} else if operation.Input.(op).kind == get {
			reads++
		} else {
			writes++
		}
	}
	return min(reads, writes)
}

func rawRegister(t *testing.T, api kvrpcpb.APIVersion) *register {
	sent := &attempts{counts: map[string]int{}}
	client := newRaw(t, api, rawkv.WithGRPCDialOptions(
		grpc.WithChainUnaryInterceptor(sent.unary), grpc.WithChainStreamInterceptor(sent.stream)))
	client.SetAtomicForCAS(true)
	r := &register{name: fmt.Sprint(api, "-raw"), counts: map[string]int{}}
	key := []byte("history/" + r.name + "/5")
	r.stored = [][]byte{rawStored(api, key)}
	r.boundaries = [2][]byte{rawStored(api, []byte("history/"+r.name+"/7")), rawStored(api, key)}

	// The value last seen or written, so that most swaps succeed.
	var latest atomic.Value
	latest.Store("")
	r.step = func(value string) {
		call := clock()
		var attempt, result op
		var err error
		switch rand.N(3) {
		case 0:
			if seen, err := client.Get(ctx, key); err == nil {
				r.record(call, clock(), op{get, string(seen), ""})
				latest.Store(string(seen))
			} else {
				r.count("failed", err)
			}
			return
		case 1:
			attempt = op{put, "", value}
			result, err = attempt, client.Put(ctx, key, []byte(value))
		case 2:
			attempt = op{maybeSwap, latest.Load().(string), value}
			var expected, previous []byte
			if attempt.seen != "" {
				expected = []byte(attempt.seen)
			}
			var swapped bool
			previous, swapped, err = client.CompareAndSwap(ctx, key, expected, []byte(value))
			if err == nil && swapped != bytes.Equal(previous, expected) {
				t.Errorf("%s: swapped is %v, but expected %q and found %q", r.name, swapped, expected, previous)
			}
			if result = (op{get, string(previous), ""}); swapped {
				result = op{swap, string(previous), value}
			}
		}
		unknown := sent.take(value)
		if err == nil {
			r.record(call, clock(), result)
			latest.Store(value)
			if unknown--; unknown < 0 {
				t.Errorf("%s: the interceptors missed %q", r.name, value)
			}
		} else {
			r.count("failed", err)
		}
		for range unknown {
			r.record(call, never, attempt)
		}
	}
	return r
}

// joined returns the common value of a register's keys. If they differ, it returns a value that
// nothing has written.
func joined(values [][]byte) string {
	return string(bytes.Join(slices.CompactFunc(values, bytes.Equal), []byte("|")))
}

// lock takes pessimistic locks on the keys and returns their values.
func lock(client *txnkv.Client, txn *txnkv.KVTxn, keys [][]byte) (values [][]byte, err error) {
	// The first key is locked alone, which rules out deadlocks.
	for _, batch := range [][][]byte{keys[:1], keys[1:]} {
		for {
			ts, err := client.GetTimestamp(ctx)
			if err != nil {
				return nil, err
			}
			request := kv.NewLockCtx(ts, kv.LockAlwaysWait, time.Now())
			request.InitReturnValues(len(batch))
			if err := txn.LockKeys(ctx, request, batch...); tikverr.IsErrWriteConflict(err) {
				continue
			} else if err != nil {
				return nil, err
			}
			for _, key := range batch {
				values = append(values, request.Values[string(key)].Value)
			}
			break
		}
	}
	return values, nil
}

// read returns the values of the keys at the transaction's snapshot, by a batch get or a scan.
func read(txn *txnkv.KVTxn, keys [][]byte) ([][]byte, error) {
	if rand.N(4) == 0 {
		txn.GetSnapshot().SetReplicaRead(kv.ReplicaReadFollower)
	}
	if rand.N(2) == 0 {
		found, err := txn.BatchGet(ctx, keys)
		return valuesOf(found, keys), err
	}
	_, values, err := scan(txn.GetSnapshot(), keys[0], kv.NextKey(keys[len(keys)-1]), rand.N(2) == 0)
	if len(values) != len(keys) {
		values = append(values, nil)
	}
	return values, err
}

func txnRegister(t *testing.T, client *txnkv.Client, api kvrpcpb.APIVersion, pessimistic bool, mode string) *register {
	locking := map[bool]string{false: "optimistic", true: "pessimistic"}[pessimistic]
	r := &register{name: fmt.Sprint(api, "-", locking, "-", mode), commitMode: mode, counts: map[string]int{}}
	prefix := "history/" + r.name
	keys := list(prefix+"/1", prefix+"/2", prefix+"/3")
	for _, key := range keys {
		r.stored = append(r.stored, txnStored(api, key))
	}
	r.boundaries = [2][]byte{r.stored[1], r.stored[2]}
	if mode == "1pc" {
		// One-phase commit needs all keys in one region.
		r.boundaries = [2][]byte{txnStored(api, []byte(prefix+"/4")), r.stored[0]}
	}

	r.step = func(value string) {
		call := clock()
		txn, err := client.Begin()
		if err != nil {
			r.count("failed", err)
			return
		}
		defer txn.Rollback()
		writes := rand.N(2) == 0
		var values [][]byte
		if writes && pessimistic {
			txn.SetPessimistic(true)
			values, err = lock(client, txn, keys)
		} else {
			values, err = read(txn, keys)
		}
		if err != nil {
			r.count("failed", err)
			return
		}
		seen := joined(values)
		// A snapshot read must be correct even if the transaction aborts. A read under a pessimistic
		// lock need not be, because the lock may have been lost.
		if !txn.IsPessimistic() {
			r.record(call, clock(), op{get, seen, ""})
		}
		if !writes {
			return
		}
		txn.SetEnableAsyncCommit(mode != "2pc")
		txn.SetEnable1PC(mode == "1pc")
		for _, key := range keys {
			if err := txn.Set(key, []byte(value)); err != nil {
				t.Error(err)
			}
		}
		switch info, err := commit(ctx, txn); {
		case err == nil:
			r.record(call, clock(), op{swap, seen, value})
			r.count(info.TxnCommitMode, nil)
		case tikverr.IsErrorUndetermined(err):
			r.record(call, never, op{maybeSwap, seen, value})
		case tikverr.IsErrWriteConflict(err):
			r.count("conflict", nil)
		default:
			// The transaction aborted. The model rejects any read of its value.
			r.count("failed", err)
		}
	}
	return r
}

// TestHistories runs every kind of client at once while regions split and a store is killed and
// restarted. Porcupine checks the histories.
func TestHistories(t *testing.T) {
	needCluster(t)
	var registers []*register
	for _, api := range apis {
		registers = append(registers, rawRegister(t, api))
		client := newTxn(t, api)
		for _, pessimistic := range []bool{false, true} {
			for _, mode := range []string{"2pc", "async_commit", "1pc"} {
				registers = append(registers, txnRegister(t, client, api, pessimistic, mode))
			}
		}
	}

	var stop atomic.Bool
	var workers sync.WaitGroup
	// This also runs if the test fails early, before the clients are closed.
	finish := func() {
		stop.Store(true)
		workers.Wait()
	}
	defer finish()
	for _, r := range registers {
		for worker := range workersPerRegister {
			workers.Go(func() {
				for i := 0; !stop.Load(); i++ {
					r.step(fmt.Sprint(worker, ".", i))
					// The pause bounds the length of a history; Porcupine's memory is quadratic in it.
					time.Sleep(rand.N(20 * time.Millisecond))
				}
			})
		}
	}

	// In each phase, every register needs this many successful reads and as many writes.
	minimum := 50
	if testing.Short() {
		minimum = 10
	}
	phase := func(name string) {
		start := clock()
		for _, r := range registers {
			eventually(t, func() error {
				if done := r.successes(start); done < minimum {
					r.Lock()
					defer r.Unlock()
					return fmt.Errorf("%s, %s: only %d successes; %v, last error %v", r.name, name, done, r.counts, r.lastError)
				}
				return nil
			})
		}
		t.Logf("%s: %v", name, time.Duration(clock()-start).Round(time.Millisecond))
	}
	collect := func(key func(*register) []byte) (keys [][]byte) {
		for _, r := range registers {
			keys = append(keys, key(r))
		}
		return keys
	}

	phase("at the start")
	split(t, collect(func(r *register) []byte { return r.boundaries[0] })...)
	phase("after splits")
	// The first key of a transaction is its primary.
	killLeader(t, collect(func(r *register) []byte { return r.stored[0] })...)
	phase("after the kill")
	split(t, collect(func(r *register) []byte { return r.boundaries[1] })...)
	phase("after splits without one store")
	quorate(t, "up")
	phase("after the restart")
	finish()

	for _, r := range registers {
		t.Logf("%s: %d operations, %v", r.name, len(r.history), r.counts)
		if r.lastError != nil {
			t.Logf("%s: last error: %.300v", r.name, r.lastError)
		}
		if r.commitMode != "" && r.counts[r.commitMode] < minimum {
			t.Errorf("%s: too few transactions used %s", r.name, r.commitMode)
		}
		if result := porcupine.CheckOperationsTimeout(registerModel, r.history, timeout); result != porcupine.Ok {
			_, info := porcupine.CheckOperationsVerbose(registerModel, r.history, timeout)
			path := filepath.Join(os.Getenv("COMPAT_WORK"), r.name+".html")
			check(t, porcupine.VisualizePath(registerModel, info, path))
			t.Errorf("%s: Porcupine's verdict is %s, see %s", r.name, result, path)
		}
	}
}
