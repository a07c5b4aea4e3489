package compat

import (
	"context"
	"errors"
	"fmt"
	"math/rand"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

const (
	workloadKeys     = 48
	keysPerRegion    = 8
	workloadClients  = 4
	workersPerClient = 4
	// oldAge exceeds the default TTL of a lock.
	oldAge = 3200 * time.Millisecond
	// pessimisticTTL replaces the default of 20 s, so that locks expire often.
	pessimisticTTL = 500 * time.Millisecond
	// giveUpAfter ends waits that nothing else bounds, such as a cycle through a prewrite.
	giveUpAfter = 5 * time.Second
)

// requiredEvents must all happen before the workload ends.
var requiredEvents = []string{
	"optimistic 2pc", "optimistic async_commit", "optimistic 1pc",
	"pessimistic 2pc", "pessimistic async_commit", "pessimistic 1pc",
	"old commit with a new primary", "locked with conflict", "abandoned",
	"TxnNotFound", "MinCommitTSPushed", "TTLExpirePessimisticRollback", "LockNotExistDoNothing",
}

// TestTransactionWorkload runs contended transactions that draw from the client's whole API, on
// several clients with their own caches, and checks atomicity and isolation. COMPAT_SEED repeats
// the random choices of a run, though not its timing.
func TestTransactionWorkload(t *testing.T) {
	needCluster(t)
	seed := time.Now().UnixNano()
	if text := os.Getenv("COMPAT_SEED"); text != "" {
		var err error
		seed, err = strconv.ParseInt(text, 10, 64)
		check(t, err)
	}
	t.Logf("COMPAT_SEED=%d", seed)
	duration := time.Minute
	if testing.Short() {
		duration = 14 * time.Second
	}
	ttl := &transaction.ManagedLockTTL
	defer atomic.StoreUint64(ttl, atomic.SwapUint64(ttl, uint64(pessimisticTTL.Milliseconds())))

	var keys, boundaries [][]byte
	prefix := fmt.Sprintf("workload/%x/", time.Now().UnixNano())
	for i := range workloadKeys {
		keys = append(keys, fmt.Appendf(nil, "%s%02d", prefix, i))
		if i%keysPerRegion == 0 {
			boundaries = append(boundaries, txnStored(v1, keys[i]))
		}
	}
	split(t, boundaries...)

	ledger := &ledger{t: t, txns: map[uint64]*txnRecord{}, events: map[string]int{}}
	seeds, began := rand.New(rand.NewSource(seed)), time.Now()
	isDone := func() bool {
		elapsed := time.Since(began)
		isConclusive := ledger.missingEvents() == nil || ledger.hasUnaskedRollback()
		return t.Failed() || elapsed > duration+timeout || elapsed > duration && isConclusive
	}
	var workers sync.WaitGroup
	for range workloadClients {
		client := newTxn(t, v1)
		check(t, client.GetOracle().SetLowResolutionTimestampUpdateInterval(100*time.Millisecond))
		client.SetTiKVClient(&faultyLink{Client: client.GetTiKVClient(), ledger: ledger})
		for range workersPerClient {
			w := &txnWorker{Rand: rand.New(rand.NewSource(seeds.Int63())), ledger: ledger, client: client, keys: keys}
			workers.Go(func() {
				for !isDone() {
					if err := w.runTransaction(); err != nil && !isContention(err) {
						t.Errorf("unexpected error: %v", err)
					}
				}
			})
		}
	}
	workers.Wait()
	ledger.verify(keys)
}

// isContention reports whether concurrent transactions or an injected fault explain an error.
func isContention(err error) bool {
	var deadlock *tikverr.ErrDeadlock
	return tikverr.IsErrWriteConflict(err) || tikverr.IsErrKeyExist(err) || errors.As(err, &deadlock) ||
		errors.Is(err, tikverr.ErrLockAcquireFailAndNoWaitSet) || errors.Is(err, tikverr.ErrLockWaitTimeout) ||
		errors.Is(err, context.Canceled) || tikverr.IsErrorUndetermined(err) ||
		strings.Contains(err.Error(), "pessimistic lock not found") || strings.Contains(err.Error(), "rolled back")
}

// txnWorker runs one transaction at a time.
type txnWorker struct {
	*rand.Rand
	ledger *ledger
	client *txnkv.Client
	keys   [][]byte
	// aging holds transactions that have begun, and are used once they reach oldAge.
	aging []*workloadTxn
}

// workloadTxn is a transaction in progress.
type workloadTxn struct {
	*txnkv.KVTxn
	*txnRecord
	ctx   context.Context
	began time.Time
	// keys are the keys that it may use.
	keys          [][]byte
	hasNewPrimary bool
}

func (w *txnWorker) percent(chance int) bool { return w.Intn(100) < chance }

// pick returns at most limit keys that the transaction has not locked yet.
func (w *txnWorker) pick(txn *workloadTxn, limit int) (keys [][]byte) {
	for _, i := range w.Perm(len(txn.keys)) {
		if len(keys) < limit && txn.guards[string(txn.keys[i])] == 0 {
			keys = append(keys, txn.keys[i])
		}
	}
	return keys
}

func (w *txnWorker) begin() (*workloadTxn, error) {
	if len(w.aging) > 0 && time.Since(w.aging[0].began) > oldAge && w.percent(70) {
		txn := w.aging[0]
		w.aging = w.aging[1:]
		return txn, nil
	}
	for {
		inner, err := w.client.Begin()
		if err != nil {
			return nil, err
		}
		txn := &workloadTxn{KVTxn: inner, began: time.Now(), keys: w.keys}
		if w.percent(50) {
			return txn, nil
		}
		w.aging = append(w.aging, txn)
	}
}

func (w *txnWorker) runTransaction() (err error) {
	txn, err := w.begin()
	if err != nil {
		return err
	}
	txn.txnRecord = w.ledger.add(txn.StartTS(), w.drawFaults())
	// The context outlives this call, because the client releases locks in the background.
	var cancel context.CancelFunc
	txn.ctx, cancel = context.WithCancel(context.WithValue(ctx, callerKey{}, txn.StartTS()))
	time.AfterFunc(giveUpAfter, cancel)
	defer func() {
		if txn.Valid() {
			err = errors.Join(err, txn.Rollback())
		}
		err = errors.Join(err, txn.ctx.Err())
	}()

	isOld, isAsync := time.Since(txn.began) > oldAge, w.percent(40)
	txn.SetPessimistic(w.percent(50) || isOld && w.percent(80))
	txn.SetEnableAsyncCommit(isAsync)
	txn.SetEnable1PC(w.percent(50))
	txn.SetCausalConsistency(w.percent(20))
	if w.percent(20) {
		txn.keys = w.keys[w.Intn(workloadKeys/keysPerRegion)*keysPerRegion:][:keysPerRegion]
	}
	if err := w.read(txn); err != nil {
		return err
	}
	kind := "optimistic"
	if txn.IsPessimistic() {
		kind, err = "pessimistic", w.writePessimistically(txn)
	} else {
		err = w.writeOptimistically(txn, isAsync)
	}
	if err != nil || len(txn.writes) == 0 || w.percent(5) {
		return err
	}

	info, err := commit(txn.ctx, txn.KVTxn)
	if err != nil {
		txn.isRefused = !tikverr.IsErrorUndetermined(err) && !errors.Is(err, context.Canceled) && txn.ctx.Err() == nil
		return err
	}
	txn.commitTS = info.CommitTS
	w.ledger.count(kind + " " + info.TxnCommitMode)
	if isOld && txn.hasNewPrimary {
		w.ledger.count("old commit with a new primary")
	}
	later, err := w.client.GetTimestamp(ctx)
	if err == nil && later < txn.commitTS {
		w.ledger.t.Errorf("a transaction that begins at %d misses the earlier commit at %d", later, txn.commitTS)
	}
	return err
}

// read reads from the transaction's snapshot in one of the client's ways, or not at all.
func (w *txnWorker) read(txn *workloadTxn) error {
	if w.percent(20) {
		txn.GetSnapshot().SetReplicaRead(kv.ReplicaReadMixed)
	}
	keys, found := w.pick(txn, 1+w.Intn(6)), map[string]kv.ValueEntry{}
	var err error
	switch w.Intn(6) {
	case 0:
		keys = keys[:1]
		found[string(keys[0])], err = txn.Get(txn.ctx, keys[0])
	case 1, 2:
		found, err = txn.BatchGet(txn.ctx, keys)
	case 3:
		first := w.Intn(workloadKeys - keysPerRegion)
		keys = w.keys[first:][:keysPerRegion]
		var rows, values [][]byte
		rows, values, err = scan(txn.GetSnapshot(), keys[0], w.keys[first+keysPerRegion], w.percent(50))
		for i, key := range rows {
			found[string(key)] = kv.ValueEntry{Value: values[i]}
		}
	default:
		return nil
	}
	if ignoreNotFound(err) != nil {
		return err
	}
	for _, key := range keys {
		txn.reads = append(txn.reads, observation{string(key), txn.StartTS(), string(found[string(key)].Value)})
	}
	return nil
}

// put writes a value that names the transaction. Some values are too long to be stored inline.
func (w *txnWorker) put(txn *workloadTxn, key []byte, flags ...kv.FlagsOp) error {
	value := fmt.Sprint(txn.StartTS())
	if w.percent(10) {
		value += strings.Repeat(" ", 2000)
	}
	txn.writes[string(key)] = value
	return txn.GetMemBuffer().SetWithFlags(key, []byte(value), flags...)
}

func (w *txnWorker) putOrDelete(txn *workloadTxn, key []byte) error {
	if w.percent(80) {
		return w.put(txn, key)
	}
	txn.writes[string(key)] = ""
	return txn.Delete(key)
}

func (w *txnWorker) writeOptimistically(txn *workloadTxn, isAsync bool) (err error) {
	for _, key := range w.pick(txn, 1+w.Intn(4)) {
		switch choice := w.Intn(20); {
		case choice == 0 && !isAsync:
			// This only checks that the key is absent. An async commit does not depend on that check.
			txn.presumedAbsent = append(txn.presumedAbsent, string(key))
			err = errors.Join(err, txn.GetMemBuffer().DeleteWithFlags(key, kv.SetPresumeKeyNotExists))
			continue
		case choice < 3:
			txn.presumedAbsent = append(txn.presumedAbsent, string(key))
			err = errors.Join(err, w.put(txn, key, kv.SetPresumeKeyNotExists))
		case choice < 5:
			err = errors.Join(err, txn.LockKeysWithWaitTime(txn.ctx, kv.LockNoWait, key))
		default:
			err = errors.Join(err, w.putOrDelete(txn, key))
		}
		txn.guards[string(key)] = txn.StartTS()
	}
	return err
}

// writePessimistically runs a few lock statements, continues after those that fail, and writes
// most of the locked keys.
func (w *txnWorker) writePessimistically(txn *workloadTxn) (err error) {
	for attempt, wanted := 0, 1+w.Intn(3); attempt < 6 && len(txn.guards) < wanted; attempt++ {
		var locked map[string]uint64
		if w.percent(25) {
			locked, err = w.lockAggressively(txn)
		} else {
			locked, err = w.lock(txn, w.pick(txn, 1+w.Intn(3)))
		}
		if err != nil && !isContention(err) || txn.ctx.Err() != nil {
			return err
		}
		for key, ts := range locked {
			txn.guards[key] = ts
		}
		txn.hasNewPrimary = txn.hasNewPrimary || len(txn.guards) == 0
	}
	if txn.faults.stalls {
		time.Sleep(2 * pessimisticTTL)
	}
	for _, key := range txn.keys {
		if txn.guards[string(key)] != 0 && w.percent(90) {
			if err := w.putOrDelete(txn, key); err != nil {
				return err
			}
		}
	}
	if w.percent(3) && len(txn.guards) > 0 {
		// This key has no lock, so the prewrite checks it for conflicts.
		key := w.pick(txn, 1)[0]
		txn.guards[string(key)] = txn.StartTS()
		return w.put(txn, key, kv.SetNeedConstraintCheckInPrewrite)
	}
	return nil
}

// lock runs one LockKeys, and returns the timestamp from which each locked key is protected.
func (w *txnWorker) lock(txn *workloadTxn, keys [][]byte) (map[string]uint64, error) {
	forUpdateTS, err := w.client.GetTimestamp(ctx)
	if err != nil {
		return nil, err
	}
	waits := append(slices.Repeat([]int64{kv.LockNoWait}, 6), 5, 50, 200, kv.LockAlwaysWait)
	request := kv.NewLockCtx(forUpdateTS, waits[w.Intn(len(waits))], time.Now())
	switch w.Intn(4) {
	case 0:
		request.InitCheckExistence(len(keys))
	case 1, 2:
		request.InitReturnValues(len(keys))
		request.LockOnlyIfExists = w.percent(25) && (len(keys) == 1 || len(txn.guards) > 0)
	}
	if err := txn.LockKeys(txn.ctx, request, keys...); err != nil {
		return nil, err
	}
	locked := map[string]uint64{}
	for _, key := range keys {
		result := request.Values[string(key)]
		ts := max(forUpdateTS, result.LockedWithConflictTS)
		if ts > forUpdateTS {
			w.ledger.count("locked with conflict")
		}
		if request.ReturnValues || request.CheckExistence && !result.Exists {
			txn.reads = append(txn.reads, observation{string(key), ts, string(result.Value)})
		}
		if result.Exists || !request.LockOnlyIfExists {
			locked[string(key)] = ts
		}
	}
	return locked, nil
}

// lockAggressively locks one key despite a write conflict, as a statement that may be retried with
// another key, or cancelled.
func (w *txnWorker) lockAggressively(txn *workloadTxn) (map[string]uint64, error) {
	keys := w.pick(txn, 2)
	txn.StartAggressiveLocking()
	locked, err := w.lock(txn, keys[:1])
	if err == nil && w.percent(30) {
		txn.RetryAggressiveLocking(txn.ctx)
		locked, err = w.lock(txn, keys[1:])
	}
	if err != nil || w.percent(10) {
		txn.CancelAggressiveLocking(txn.ctx)
		return nil, err
	}
	txn.DoneAggressiveLocking(txn.ctx)
	return locked, nil
}
