package compat

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
	"github.com/tikv/pd/client/opt"
)

// binaryKeys returns 2,000 keys: the prefix and a big-endian number. If the number's last byte is
// 248, the key is also a valid memcomparable encoding, so its shape says nothing about the client.
func binaryKeys(prefix byte) (keys [][]byte) {
	for number := range uint64(2000) {
		keys = append(keys, binary.BigEndian.AppendUint64([]byte{prefix}, number))
	}
	return keys
}

func reversed(items [][]byte) [][]byte {
	items = slices.Clone(items)
	slices.Reverse(items)
	return items
}

func testRawBinaryScans(t *testing.T, api kvrpcpb.APIVersion) {
	keys := binaryKeys('p')
	check(t, newRaw(t, api).BatchPut(ctx, keys, keys))
	split(t, rawStored(api, keys[600]), rawStored(api, keys[1016]), rawStored(api, keys[1500]))
	// With the router, the PD client looks regions up by QueryRegion instead of GetRegion.
	for _, router := range []bool{false, true} {
		option := rawkv.WithPDOptions(opt.WithEnableRouterClient(router))
		// Each scan is the first request of its connection.
		for _, at := range []int{0, 248, 1016, 1784} {
			what := fmt.Sprintf("from %d, router %v", at, router)
			got, values, err := newRaw(t, api, option).Scan(ctx, keys[at], []byte("q"), rawkv.MaxRawKVScanLimit)
			check(t, err)
			same(t, "scan "+what, got, keys[at:])
			same(t, "values "+what, values, keys[at:])
			got, _, err = newRaw(t, api, option).ReverseScan(ctx, keys[at], []byte("p"), rawkv.MaxRawKVScanLimit)
			check(t, err)
			same(t, "reverse scan "+what, got, reversed(keys[:at]))
		}
	}
}

// scan returns the pairs of a snapshot in [start, end).
func scan(snapshot *txnkv.KVSnapshot, start, end []byte, reverse bool) (keys, values [][]byte, err error) {
	open := snapshot.Iter
	if reverse {
		open, start, end = snapshot.IterReverse, end, start
	}
	iterator, err := open(start, end)
	for ; err == nil && iterator.Valid(); err = iterator.Next() {
		keys, values = append(keys, iterator.Key()), append(values, iterator.Value())
	}
	return keys, values, err
}

func testTxnBinaryScans(t *testing.T, api kvrpcpb.APIVersion) {
	keys := binaryKeys('p')
	write(t, newTxn(t, api), keys, keys)
	// In V1, the raw keys with the same prefix have left boundaries that are not encoded keys.
	split(t, txnStored(api, keys[300]), txnStored(api, keys[1272]))
	for _, at := range []int{0, 248, 1784} {
		client := newTxn(t, api)
		snapshot := client.GetSnapshot(now(t, client))
		got, values, err := scan(snapshot, keys[at], []byte("q"), false)
		check(t, err)
		same(t, fmt.Sprint("scan from ", at), got, keys[at:])
		same(t, fmt.Sprint("values from ", at), values, keys[at:])
		got, _, err = scan(snapshot, []byte("p"), keys[at], true)
		check(t, err)
		same(t, fmt.Sprint("reverse scan from ", at), got, reversed(keys[:at]))
	}
}

// testLockedEmptyValues scans keys whose values are empty, as other clients can write them. The
// client drops such a key if only its pair reports a lock.
func testLockedEmptyValues(t *testing.T, api kvrpcpb.APIVersion) {
	client := newTxn(t, api)
	// prewrite leaves locks on the keys. It builds the mutations, because Set refuses empty values.
	prewrite := func(t *testing.T, keys [][]byte, value string, ttl time.Duration) transaction.CommitterProbe {
		txn, err := client.Begin()
		check(t, err)
		mutations := transaction.NewPlainMutations(len(keys))
		for _, key := range keys {
			check(t, txn.Set(key, []byte("unused")))
			mutations.Push(kvrpcpb.Op_Put, key, []byte(value), false, false, false, false)
		}
		committer, err := transaction.TxnProbe{KVTxn: txn}.NewCommitter(0)
		check(t, err)
		committer.SetLockTTL(uint64(ttl.Milliseconds()))
		check(t, committer.PrewriteMutations(ctx, &mutations))
		return committer
	}
	for _, reverse := range []bool{false, true} {
		for _, keyOnly := range []bool{false, true} {
			t.Run(fmt.Sprintf("reverse=%v,keyOnly=%v", reverse, keyOnly), func(t *testing.T) {
				prefix := fmt.Sprintf("empty/%v/%v/", reverse, keyOnly)
				keys := list(prefix+"a", prefix+"b", prefix+"c")
				expect := func(what, value string) {
					t.Helper()
					snapshot := client.GetSnapshot(now(t, client))
					snapshot.SetKeyOnly(keyOnly)
					got, values, err := scan(snapshot, keys[0], []byte(prefix+"z"), reverse)
					check(t, err)
					if reverse {
						got = reversed(got)
					}
					same(t, what, got, keys)
					if !keyOnly {
						same(t, what, values, list(value, value, value))
					}
				}
				// This commits only the primary.
				committer := prewrite(t, keys, "", time.Hour)
				committer.SetCommitTS(now(t, client))
				check(t, committer.CommitMutations(ctx))
				expect("empty values in the locks of a committed transaction", "")

				prewrite(t, keys, "abandoned", time.Millisecond)
				expect("empty values below the locks of an abandoned transaction", "")

				// Without empty values, a scan must not wait for a running transaction.
				write(t, client, keys, list("old", "old", "old"))
				running := prewrite(t, keys, "new", time.Hour)
				expect("values below the locks of a running transaction", "old")
				check(t, running.CleanupMutations(ctx))
			})
		}
	}
}

// testLargeResponses reads 20 MiB at once. That is one response at the default region size, and
// small regions split while it is written.
func testLargeResponses(t *testing.T) {
	var keys, values [][]byte
	for i := range 320 {
		keys = append(keys, fmt.Appendf(nil, "large/%03d", i))
		values = append(values, bytes.Repeat(fmt.Appendf(nil, "%04d", i), 16<<10))
	}
	start, end := []byte("large/"), []byte("large0")

	t.Run("Raw", func(t *testing.T) {
		client := newRaw(t, v1)
		for at := 0; at < len(keys); at += 32 {
			check(t, client.BatchPut(ctx, keys[at:at+32], values[at:at+32]))
		}
		_, got, err := client.Scan(ctx, start, end, rawkv.MaxRawKVScanLimit)
		check(t, err)
		same(t, "scan", got, values)
		_, got, err = client.ReverseScan(ctx, end, start, rawkv.MaxRawKVScanLimit)
		check(t, err)
		same(t, "reverse scan", got, reversed(values))
		got, err = client.BatchGet(ctx, keys)
		check(t, err)
		same(t, "batch get", got, values)
	})
	t.Run("Txn", func(t *testing.T) {
		client := newTxn(t, v1)
		for at := 0; at < len(keys); at += 32 {
			write(t, client, keys[at:at+32], values[at:at+32])
		}
		snapshot := client.GetSnapshot(now(t, client))
		snapshot.SetScanBatchSize(10240)
		_, got, err := scan(snapshot, start, end, false)
		check(t, err)
		same(t, "scan", got, values)
		found, err := snapshot.BatchGet(ctx, keys)
		check(t, err)
		same(t, "batch get", valuesOf(found, keys), values)
	})
}
