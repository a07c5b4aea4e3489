// Package etcd sends the same random requests to etcd, the reference, and to Quorate's gateways, the
// subject. Responses, errors and events must be equal up to the numbering of revisions.
//
// scripts/compat.sh provides a new cluster, and names the programs in QUORATE and COMPAT_ETCD.
package etcd

import (
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

func TestNewCluster(t *testing.T) {
	splitRegions(t, keys[3], keys[7])
	compareWithQuorate(t, newRun(t, seed(t), startEtcd(t), startGateways(t)))
}

func TestImportedCluster(t *testing.T) {
	// Filling etcd beside a twin also shows that the comparison accepts equal servers.
	source, seed := startEtcd(t), seed(t)
	twins := newRun(t, seed+1, source, startEtcd(t))
	check(t, twins.play(50, twins.fill))
	splitRegions(t, keys[3], keys[7])
	cutOver, imported := filepath.Join(t.TempDir(), "cut-over"), make(chan error, 1)
	go func() {
		imported <- quorate(t, "etcd", "import", source.addresses[0], "--idle=300ms", "--cut-over-file", cutOver)
	}()
	check(t, twins.play(200, twins.fill))
	check(t, os.WriteFile(cutOver, nil, 0o600))
	check(t, <-imported)

	r := newRun(t, seed+2, source, startGateways(t))
	// An import copies no history.
	check(t, r.play(0, r.compareState, r.compactAll))
	compareWithQuorate(t, r)
}

func compareWithQuorate(t *testing.T, r *run) {
	steps := 5000
	if testing.Short() {
		steps = 300
	}
	check(t, r.play(steps, r.largeValues))
	splitRegions(t, keys[1], keys[5], keys[10])
	check(t, r.play(steps, r.compareEvents, r.compareState))
	t.Log(r.summary())
}

// TestDifferencesAreNoticed compares etcd with an etcd whose responses are altered.
func TestDifferencesAreNoticed(t *testing.T) {
	if testing.Short() {
		t.Skip("only in the long form")
	}
	for name, mutate := range map[string]func(proto.Message){
		"count stops at the limit": on(func(m *pb.RangeResponse) {
			if m.More {
				m.Count = int64(len(m.Kvs))
			}
		}),
		"stale read revision":   on(func(m *pb.RangeResponse) { m.Header.Revision-- }),
		"late write revision":   on(func(m *pb.DeleteRangeResponse) { m.Header.Revision += m.Deleted }),
		"lease forgets its key": on(func(m *pb.LeaseTimeToLiveResponse) { m.Keys = nil }),
		"lost event":            on(func(m *pb.WatchResponse) { m.Events = m.Events[:min(len(m.Events), 3)] }),
		"unmarked fragment":     on(func(m *pb.WatchResponse) { m.Fragment = false }),
		"no cancel reason":      on(func(m *pb.WatchResponse) { m.CancelReason = "" }),
		"nested branch": on(func(m *pb.TxnResponse) {
			for _, response := range m.Responses {
				if nested := response.GetResponseTxn(); nested != nil {
					nested.Succeeded = true
				}
			}
		}),
	} {
		t.Run(name, func(t *testing.T) {
			mutant := startEtcd(t)
			mutant.mutate = mutate
			r := newRun(t, 1, startEtcd(t), mutant)
			err := r.play(1000, r.largeValues)
			if err == nil {
				t.Fatal("the difference was not noticed")
			}
			t.Logf("%.160q", err)
		})
	}
}

// on returns a function that applies change to the messages of its type.
func on[M proto.Message](change func(M)) func(proto.Message) {
	return func(message proto.Message) {
		if m, ok := message.(M); ok {
			change(m)
		}
	}
}

// seed returns COMPAT_SEED. Its default is fixed in the short form, and random otherwise.
func seed(t *testing.T) uint64 {
	seed := uint64(1)
	if text := os.Getenv("COMPAT_SEED"); text != "" {
		var err error
		seed, err = strconv.ParseUint(text, 10, 64)
		check(t, err)
	} else if !testing.Short() {
		seed = uint64(rand.Uint32())
	}
	t.Logf("COMPAT_SEED=%d", seed)
	return seed
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
