package compat

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"os/exec"
	"regexp"
	"testing"
	"time"

	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
)

const bystanderVariable = "COMPAT_BYSTANDER"

// TestHealthyCluster checks the client's features one by one. Meanwhile a second process, the
// bystander, uses the cluster as a plain application does, and must log no warning.
func TestHealthyCluster(t *testing.T) {
	needCluster(t)
	// The bystander outlives the client's periodic tasks: the etcd member sync runs every 30 s,
	// and the PD member update every minute.
	lifetime := 65 * time.Second
	if testing.Short() {
		lifetime = 33 * time.Second
	}
	var output bytes.Buffer
	bystander := exec.CommandContext(t.Context(), os.Args[0])
	bystander.Env = append(os.Environ(), bystanderVariable+"="+lifetime.String())
	bystander.Stdout, bystander.Stderr = &output, &output
	stop, err := bystander.StdinPipe()
	check(t, err)
	check(t, bystander.Start())

	for _, api := range apis {
		t.Run(api.String(), func(t *testing.T) {
			t.Run("RawCommands", func(t *testing.T) { testRawCommands(t, api) })
			t.Run("RawBinaryScans", func(t *testing.T) { testRawBinaryScans(t, api) })
			t.Run("TxnBinaryScans", func(t *testing.T) { testTxnBinaryScans(t, api) })
			t.Run("LockedEmptyValues", func(t *testing.T) { testLockedEmptyValues(t, api) })
			t.Run("Refusals", func(t *testing.T) { testRefusals(t, api) })
			t.Run("CommitTS", func(t *testing.T) { testCommitTS(t, api) })
			t.Run("RCCheckTS", func(t *testing.T) { testRCCheckTS(t, api) })
			t.Run("PessimisticLocks", func(t *testing.T) { testPessimisticLocks(t, api) })
			t.Run("SampleStep", func(t *testing.T) { testSampleStep(t, api) })
			t.Run("FollowerReads", func(t *testing.T) { testFollowerReads(t, api) })
			t.Run("SplitAndScatter", func(t *testing.T) { testSplitAndScatter(t, api) })
		})
	}
	t.Run("LargeResponses", testLargeResponses)
	t.Run("Gzip", testGzip)
	t.Run("StoreForwarding", testStoreForwarding)
	t.Run("PlacementForwarding", testPlacementForwarding)
	t.Run("Keyspaces", testKeyspaces)
	if certs != "" {
		t.Run("Roles", testRoles)
		t.Run("KeyspaceRoles", testKeyspaceRoles)
	}

	t.Run("NoWarnings", func(t *testing.T) {
		check(t, stop.Close())
		if err := bystander.Wait(); err != nil {
			t.Fatalf("the bystander failed: %v\n%s", err, &output)
		}
		if !bytes.Contains(output.Bytes(), []byte("[INFO]")) {
			t.Fatalf("the client's log is missing or has another format:\n%s", &output)
		}
		// The etcd client logs JSON.
		warning := regexp.MustCompile(`.*(\[WARN\]|\[ERROR\]|"level":"(warn|error)").*`)
		for _, line := range warning.FindAll(output.Bytes(), -1) {
			// The client logs this whenever a timestamp takes 30 ms, as it does on a loaded machine.
			if !bytes.Contains(line, []byte("get timestamp too slow")) {
				t.Errorf("%s", line)
			}
		}
	})
	// This comes last because it invalidates the snapshots of all running transactions.
	t.Run("GC", testGC)
}

// runBystander reads and writes until its lifetime has passed and stdin is closed.
func runBystander() {
	must := func(err error) {
		if err != nil {
			panic(err)
		}
	}
	lifetime, err := time.ParseDuration(os.Getenv(bystanderVariable))
	must(err)
	raw, err := rawkv.NewClient(ctx, endpoints, security("admin"))
	must(err)
	client, err := txnkv.NewClient(endpoints)
	must(err)

	done := make(chan struct{})
	go func() {
		minimum := time.After(lifetime)
		io.Copy(io.Discard, os.Stdin)
		<-minimum
		close(done)
	}()
	for round, tick := 0, time.Tick(250*time.Millisecond); ; round++ {
		select {
		case <-done:
			return
		case <-tick:
		}
		key := fmt.Appendf(nil, "bystander/%d", round)
		must(raw.Put(ctx, key, key))
		_, err = raw.Get(ctx, key)
		must(err)
		txn, err := client.Begin()
		must(err)
		_, err = txn.BatchGet(ctx, [][]byte{key})
		must(err)
		must(txn.Set(key, key))
		must(txn.Commit(ctx))
	}
}
