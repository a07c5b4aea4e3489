// Package compat tests TiKV's Go client, unmodified, against a cluster that scripts/compat.sh
// provides. The environment is described in ../harness.py.
//
// The tests share the cluster and the client's global configuration, so they run one at a time.
package compat

import (
	"context"
	"encoding/hex"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/pingcap/log"
	"github.com/tikv/client-go/v2/config"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/client-go/v2/util/codec"
)

// timeout bounds the wait for a condition. It is far longer than anything should take.
const timeout = 2 * time.Minute

const (
	v1 = kvrpcpb.APIVersion_V1
	v2 = kvrpcpb.APIVersion_V2
)

var (
	ctx       = context.Background()
	apis      = []kvrpcpb.APIVersion{v1, v2}
	endpoints = strings.Split(os.Getenv("COMPAT_ENDPOINTS"), ",")
	// certs is the folder of the certificates, or empty without TLS.
	certs = os.Getenv("COMPAT_CERTS")
)

func TestMain(m *testing.M) {
	config.UpdateGlobal(func(c *config.Config) { c.Security = security("admin") })
	if os.Getenv(bystanderVariable) != "" {
		runBystander()
		return
	}
	if work := os.Getenv("COMPAT_WORK"); work != "" {
		file := log.FileLogConfig{Filename: filepath.Join(work, "client-go.log")}
		logger, properties, err := log.InitLogger(&log.Config{Level: "info", File: file})
		if err != nil {
			panic(err)
		}
		log.ReplaceGlobals(logger, properties)
	}
	os.Exit(m.Run())
}

func needCluster(t *testing.T) {
	if endpoints[0] == "" {
		t.Fatal("no cluster: run scripts/compat.sh go")
	}
}

func security(user string) config.Security {
	if certs == "" {
		return config.Security{}
	}
	path := filepath.Join(certs, user)
	return config.NewSecurity(filepath.Join(certs, "ca.crt"), path+".crt", path+".key", nil)
}

func newRaw(t *testing.T, api kvrpcpb.APIVersion, options ...rawkv.ClientOpt) *rawkv.Client {
	t.Helper()
	defaults := []rawkv.ClientOpt{rawkv.WithAPIVersion(api), rawkv.WithSecurity(security("admin"))}
	client, err := rawkv.NewClientWithOpts(ctx, endpoints, append(defaults, options...)...)
	check(t, err)
	t.Cleanup(func() { client.Close() })
	return client
}

func newTxn(t *testing.T, api kvrpcpb.APIVersion, options ...txnkv.ClientOpt) *txnkv.Client {
	t.Helper()
	client, err := txnkv.NewClient(endpoints, append(options, txnkv.WithAPIVersion(api))...)
	check(t, err)
	t.Cleanup(func() { client.Close() })
	return client
}

// write commits the pairs in one transaction.
func write(t *testing.T, client *txnkv.Client, keys, values [][]byte) {
	t.Helper()
	txn, err := client.Begin()
	check(t, err)
	for i, key := range keys {
		check(t, txn.Set(key, values[i]))
	}
	check(t, txn.Commit(ctx))
}

func now(t *testing.T, client *txnkv.Client) uint64 {
	t.Helper()
	ts, err := client.GetTimestamp(ctx)
	check(t, err)
	return ts
}

// rawStored returns the form that a raw key of the default keyspace has in region boundaries.
func rawStored(api kvrpcpb.APIVersion, key []byte) []byte {
	if api == v1 {
		return key
	}
	return codec.EncodeBytes(nil, append([]byte("r\x00\x00\x00"), key...))
}

// txnStored is rawStored for a transactional key.
func txnStored(api kvrpcpb.APIVersion, key []byte) []byte {
	if api == v2 {
		key = append([]byte("x\x00\x00\x00"), key...)
	}
	return codec.EncodeBytes(nil, key)
}

func run(t *testing.T, program string, arguments ...string) {
	t.Helper()
	if output, err := exec.Command(program, arguments...).CombinedOutput(); err != nil {
		t.Fatalf("%s %s: %v\n%s", program, strings.Join(arguments, " "), err, output)
	}
}

func quorate(t *testing.T, arguments ...string) {
	t.Helper()
	run(t, os.Getenv("QUORATE"), arguments...)
}

// split splits regions at keys in their stored form.
func split(t *testing.T, keys ...[]byte) {
	t.Helper()
	arguments := []string{"region", "split", "--timeout", fmt.Sprint(timeout.Seconds())}
	for _, key := range keys {
		var escaped strings.Builder
		for _, b := range key {
			fmt.Fprintf(&escaped, `\x%02x`, b)
		}
		arguments = append(arguments, escaped.String())
	}
	quorate(t, arguments...)
}

// killLeader makes one store the leader for keys in their stored form, and kills it.
func killLeader(t *testing.T, keys ...[]byte) {
	t.Helper()
	arguments := []string{"../harness.py"}
	for _, key := range keys {
		arguments = append(arguments, hex.EncodeToString(key))
	}
	run(t, "python3", arguments...)
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// eventually calls attempt until it succeeds.
func eventually(t *testing.T, attempt func() error) {
	t.Helper()
	deadline := time.Now().Add(timeout)
	for err := attempt(); err != nil; err = attempt() {
		if time.Now().After(deadline) {
			t.Fatalf("after %v: %v", timeout, err)
		}
		time.Sleep(20 * time.Millisecond)
	}
}

func list(items ...string) (result [][]byte) {
	for _, item := range items {
		result = append(result, []byte(item))
	}
	return result
}

// same reports the first difference between two lists.
func same(t *testing.T, what string, got, want [][]byte) {
	t.Helper()
	for i := range min(len(got), len(want)) {
		if string(got[i]) != string(want[i]) {
			t.Errorf("%s: item %d of %d is %.40q, want %.40q of %d", what, i, len(got), got[i], want[i], len(want))
			return
		}
	}
	if len(got) != len(want) {
		t.Errorf("%s: got %d items, want %d", what, len(got), len(want))
	}
}
