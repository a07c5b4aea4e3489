package compat

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sort"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/tikv/client-go/v2/txnkv"
)

// observation is the value of a key at a timestamp. The empty value stands for a missing key.
type observation struct {
	key   string
	ts    uint64
	value string
}

// txnRecord is what a transaction of the workload did and was told.
type txnRecord struct {
	startTS, commitTS uint64
	faults            txnFaults
	reads             []observation
	writes            map[string]string
	// guards holds, for each key, the timestamp from which no other write may precede the commit.
	guards map[string]uint64
	// presumedAbsent lists the keys that must be missing from the snapshot if it commits.
	presumedAbsent []string
	// isRefused is set if Commit failed with a definite error.
	isRefused bool

	// The links set these fields.
	primary              atomic.Value
	requests             atomic.Int64
	isReportedRolledBack atomic.Bool
}

// ledger records the workload's transactions, and checks them against their commit timestamps.
type ledger struct {
	t *testing.T
	sync.Mutex
	txns   map[uint64]*txnRecord
	events map[string]int
}

func (l *ledger) add(startTS uint64, faults txnFaults) *txnRecord {
	l.Lock()
	defer l.Unlock()
	l.txns[startTS] = &txnRecord{startTS: startTS, faults: faults, writes: map[string]string{}, guards: map[string]uint64{}}
	return l.txns[startTS]
}

func (l *ledger) find(startTS uint64) *txnRecord {
	l.Lock()
	defer l.Unlock()
	return l.txns[startTS]
}

func (l *ledger) count(event string) {
	l.Lock()
	defer l.Unlock()
	l.events[event]++
}

func (l *ledger) missingEvents() (missing []string) {
	l.Lock()
	defer l.Unlock()
	for _, event := range requiredEvents {
		if l.events[event] == 0 {
			missing = append(missing, event)
		}
	}
	return missing
}

const unaskedRollback = "rollback without rollback_if_not_exist"

// onStatus records the response to a status check.
func (l *ledger) onStatus(request *kvrpcpb.CheckTxnStatusRequest, status *kvrpcpb.CheckTxnStatusResponse) {
	if status.Error.GetTxnNotFound() != nil {
		l.count("TxnNotFound")
	}
	if status.RegionError != nil || status.Error != nil {
		return
	}
	l.count(status.Action.String())
	if status.Action == kvrpcpb.Action_LockNotExistRollback && !request.RollbackIfNotExist {
		l.count(unaskedRollback)
	}
	// The client caches these, and applies them to every lock of the transaction.
	final := []kvrpcpb.Action{kvrpcpb.Action_NoAction, kvrpcpb.Action_TTLExpireRollback, kvrpcpb.Action_LockNotExistRollback}
	if status.LockTtl == 0 && status.CommitVersion == 0 && slices.Contains(final, status.Action) {
		l.find(request.LockTs).isReportedRolledBack.Store(true)
	}
}

// hasUnaskedRollback reports whether a status check has aborted a transaction unasked.
func (l *ledger) hasUnaskedRollback() bool {
	l.Lock()
	defer l.Unlock()
	return l.events[unaskedRollback] > 0
}

// verify checks the whole history. The workers must have stopped.
func (l *ledger) verify(keys [][]byte) {
	t := l.t
	l.Lock()
	txns := slices.Collect(maps.Values(l.txns))
	t.Logf("%d transactions: %v", len(txns), l.events)
	l.Unlock()
	client := resolveAllLocks(t, keys)
	for _, txn := range txns {
		if primary, ok := txn.primary.Load().([]byte); ok && txn.commitTS == 0 {
			status, err := client.GetLockResolver().GetTxnStatus(txn.startTS, 0, primary)
			check(t, err)
			txn.commitTS = status.CommitTS()
		}
	}
	slices.SortFunc(txns, func(a, b *txnRecord) int { return cmp.Compare(a.commitTS, b.commitTS) })
	history := versionHistory{}
	for _, txn := range txns {
		for key, value := range txn.writes {
			if txn.commitTS != 0 {
				history[key] = append(history[key], observation{key, txn.commitTS, value})
			}
		}
	}

	var faults []string
	for _, txn := range txns {
		if txn.commitTS != 0 {
			// Each commit must have changed all its keys, and nothing else may have changed any.
			found, err := client.GetSnapshot(txn.commitTS).BatchGet(ctx, keys)
			check(t, err)
			for i, value := range valuesOf(found, keys) {
				txn.reads = append(txn.reads, observation{string(keys[i]), txn.commitTS, string(value)})
			}
		}
		if err := history.verify(txn); err != nil {
			faults = append(faults, fmt.Sprintf("transaction %d (commit %d, %+v): %v", txn.startTS, txn.commitTS, txn.faults, err))
		}
	}
	for i, fault := range faults[:min(len(faults), 10)] {
		t.Errorf("fault %d of %d: %s", i+1, len(faults), fault)
	}
	if l.hasUnaskedRollback() {
		t.Error("a status check caused a " + unaskedRollback)
	}
	if missing := l.missingEvents(); missing != nil && !t.Failed() {
		t.Errorf("the workload never provoked %q", missing)
	}
}

// resolveAllLocks overwrites the keys, which decides every transaction that has locked one. Each
// attempt takes a new client: one that has cached a transaction's outcome never releases a
// pessimistic lock on a former primary key of that transaction.
func resolveAllLocks(t *testing.T, keys [][]byte) (client *txnkv.Client) {
	eventually(t, func() error {
		client = newTxn(t, v1)
		bounded, cancel := context.WithTimeout(ctx, giveUpAfter)
		defer cancel()
		for ; len(keys) > 0; keys = keys[1:] {
			txn, err := client.Begin()
			check(t, err)
			check(t, txn.Delete(keys[0]))
			if err := txn.Commit(bounded); err != nil {
				return err
			}
		}
		return nil
	})
	return client
}

// versionHistory holds the committed writes of each key, oldest first.
type versionHistory map[string][]observation

// at returns the version that a snapshot must see.
func (h versionHistory) at(key string, ts uint64) observation {
	versions := h[key]
	if newer := sort.Search(len(versions), func(i int) bool { return versions[i].ts > ts }); newer > 0 {
		return versions[newer-1]
	}
	return observation{}
}

// verify returns the first violation of atomicity or isolation in a transaction.
func (h versionHistory) verify(txn *txnRecord) error {
	for _, read := range txn.reads {
		if want := h.at(read.key, read.ts); read.value != want.value {
			return fmt.Errorf("%s is %.20q at %d, but %.20q was committed at %d", read.key, read.value, read.ts, want.value, want.ts)
		}
	}
	if txn.commitTS == 0 {
		return nil
	}
	if reported := txn.isReportedRolledBack.Load(); txn.isRefused || reported {
		return fmt.Errorf("committed, though refused (%t) or reported as rolled back (%t)", txn.isRefused, reported)
	}
	for key, since := range txn.guards {
		if previous := h.at(key, txn.commitTS-1); previous.ts > since {
			return fmt.Errorf("%s was protected since %d, but written at %d", key, since, previous.ts)
		}
	}
	for _, key := range txn.presumedAbsent {
		if h.at(key, txn.startTS).value != "" {
			return fmt.Errorf("%s was inserted, though it existed", key)
		}
	}
	return nil
}
