package compat

import (
	"bytes"
	"errors"
	"hash/crc64"
	"strings"
	"testing"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/tikv/client-go/v2/config"
	"github.com/tikv/client-go/v2/oracle"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
)

func testRawCommands(t *testing.T, api kvrpcpb.APIVersion) {
	client := newRaw(t, api)
	keys, start, end := list("cmd/a", "cmd/b", "cmd/c", "cmd/d", "cmd/e"), []byte("cmd/"), []byte("cmd0")
	split(t, rawStored(api, keys[2]))
	check(t, client.BatchPut(ctx, keys, keys))

	sum, err := client.Checksum(ctx, start, end)
	check(t, err)
	var want uint64
	for _, key := range keys {
		// As in TiKV, the checksum covers the keyspace prefix.
		prefix := map[kvrpcpb.APIVersion]string{v2: "r\x00\x00\x00"}[api]
		want ^= crc64.Checksum([]byte(prefix+string(key)+string(key)), crc64.MakeTable(crc64.ECMA))
	}
	if sum.TotalKvs != 5 || sum.Crc64Xor != want {
		t.Errorf("checksum %+v, want 5 pairs and %d", sum, want)
	}

	check(t, client.PutWithTTL(ctx, keys[0], keys[0], 3600))
	ttl, err := client.GetKeyTTL(ctx, keys[0])
	check(t, err)
	if ttl == nil || *ttl < 3000 || *ttl > 3600 {
		t.Errorf("TTL %v, want about 3600", ttl)
	}

	check(t, client.DeleteRange(ctx, keys[1], keys[3]))
	check(t, client.Delete(ctx, keys[4]))
	values, err := client.BatchGet(ctx, keys)
	check(t, err)
	same(t, "after deletes", values, list("cmd/a", "", "", "cmd/d", ""))
	check(t, client.BatchDelete(ctx, keys))
	left, _, err := client.Scan(ctx, start, end, 10)
	check(t, err)
	same(t, "after the batch delete", left, nil)
}

// refused fails unless err has the server's reason. The client reports a refusal that it does not
// understand as an absent key, as data, or as a timeout after its retries. A reason is recognized
// by a name or a limit in it, so that its wording can change.
func refused(t *testing.T, what string, err error, reason string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), reason) {
		t.Errorf("%s: got error %.300v, want one with %q", what, err, reason)
	}
}

// refusedReads checks every kind of raw read of one existing key.
func refusedReads(t *testing.T, client *rawkv.Client, key []byte, reason string, options ...rawkv.RawOption) {
	t.Helper()
	end := append(bytes.Clone(key), 0)
	_, err := client.Get(ctx, key, options...)
	refused(t, "get", err, reason)
	_, err = client.BatchGet(ctx, [][]byte{key}, options...)
	refused(t, "batch get", err, reason)
	_, _, err = client.Scan(ctx, key, end, 10, options...)
	refused(t, "scan", err, reason)
	_, _, err = client.ReverseScan(ctx, end, key, 10, options...)
	refused(t, "reverse scan", err, reason)
}

func testRefusals(t *testing.T, api kvrpcpb.APIVersion) {
	raw, key := newRaw(t, api), []byte("refused/key")
	long := append(bytes.Clone(key), make([]byte, 9000)...)
	check(t, raw.Put(ctx, key, key))
	refusedReads(t, raw, key, "no-such-cf", rawkv.SetColumnFamily("no-such-cf"))
	refused(t, "put of a long key", raw.Put(ctx, long, key), "8192")
	refused(t, "batch put of a long key", raw.BatchPut(ctx, [][]byte{long}, [][]byte{key}), "8192")
	refused(t, "put of a large value", raw.Put(ctx, key, make([]byte, 8<<20+1)), "8388608")
	// A key that cannot exist must not hide the others.
	if values, err := raw.BatchGet(ctx, [][]byte{long, key}); err == nil {
		same(t, "batch get with a long key", values, [][]byte{nil, key})
	}

	client := newTxn(t, api)
	write(t, client, [][]byte{key}, [][]byte{key})
	txn, err := client.Begin()
	check(t, err)
	check(t, txn.Set(long, key))
	refused(t, "commit of a long key", txn.Commit(ctx), "8192")

	tomorrow := now(t, client) + oracle.ComposeTS(24*3600*1000, 0)
	refusedSnapshot(t, client.GetSnapshot(tomorrow), key, "")
}

// refusedSnapshot checks every kind of transactional read of one existing key.
func refusedSnapshot(t *testing.T, snapshot *txnkv.KVSnapshot, key []byte, reason string) {
	t.Helper()
	_, err := snapshot.Get(ctx, key)
	refused(t, "transactional get", ignoreNotFound(err), reason)
	_, err = snapshot.BatchGet(ctx, [][]byte{key})
	refused(t, "transactional batch get", err, reason)
	_, _, err = scan(snapshot, key, append(bytes.Clone(key), 0), false)
	refused(t, "transactional scan", err, reason)
}

func testRoles(t *testing.T) {
	secret, own := []byte("secret/key"), []byte("shop/key")
	check(t, newRaw(t, v1).BatchPut(ctx, [][]byte{secret, own}, [][]byte{secret, own}))
	quorate(t, "cert", "client", "shop", "--dir", certs)
	quorate(t, "role", "grant", "admin=admin", "shop=write:shop/")

	shop := newRaw(t, v1, rawkv.WithSecurity(security("shop")))
	eventually(t, func() error {
		if _, err := shop.Get(ctx, secret); err == nil {
			return errors.New("the store does not enforce the role")
		}
		return nil
	})
	value, err := shop.Get(ctx, own)
	check(t, err)
	same(t, "a key of the role", [][]byte{value}, [][]byte{own})
	refusedReads(t, shop, secret, "shop")
	refused(t, "put", shop.Put(ctx, secret, own), "shop")
	_, err = shop.Checksum(ctx, secret, []byte("secret0"))
	refused(t, "checksum", err, "shop")
}

// testKeyspaceRoles uses the keyspaces of testKeyspaces with a role for one of them.
func testKeyspaceRoles(t *testing.T) {
	key := []byte("keyspace/key")
	quorate(t, "cert", "client", "painter", "--dir", certs)
	quorate(t, "role", "grant", "painter=write", "--keyspace", "red")
	defer config.UpdateGlobal(func(c *config.Config) { c.Security = security("painter") })()
	raw := func(name string) *rawkv.Client {
		return newRaw(t, v2, rawkv.WithKeyspace(name), rawkv.WithSecurity(security("painter")))
	}

	own := raw("red")
	eventually(t, func() error { return own.Put(ctx, key, []byte("raw")) })
	_, values, err := own.Scan(ctx, nil, nil, 10)
	check(t, err)
	same(t, "raw keys", values, list("raw"))
	client := newTxn(t, v2, txnkv.WithKeyspace("red"))
	write(t, client, [][]byte{key}, list("txn"))
	for _, reverse := range []bool{false, true} {
		_, values, err = scan(client.GetSnapshot(now(t, client)), nil, []byte("z"), reverse)
		check(t, err)
		same(t, "transactional keys", values, list("txn"))
	}

	refusedReads(t, raw("blue"), key, "painter")
	other := newTxn(t, v2, txnkv.WithKeyspace("blue"))
	refusedSnapshot(t, other.GetSnapshot(now(t, other)), key, "painter")
}

func testKeyspaces(t *testing.T) {
	names, key := []string{"red", "blue"}, []byte("keyspace/key")
	for _, name := range names {
		quorate(t, "keyspace", "create", name)
		check(t, newRaw(t, v2, rawkv.WithKeyspace(name)).Put(ctx, key, []byte("raw "+name)))
		write(t, newTxn(t, v2, txnkv.WithKeyspace(name)), [][]byte{key}, list("txn "+name))
	}
	// A scan without bounds sees nothing of other keyspaces.
	for _, name := range names {
		_, values, err := newRaw(t, v2, rawkv.WithKeyspace(name)).Scan(ctx, nil, nil, 10)
		check(t, err)
		same(t, "raw keys of "+name, values, list("raw "+name))
		client := newTxn(t, v2, txnkv.WithKeyspace(name))
		_, values, err = scan(client.GetSnapshot(now(t, client)), nil, nil, false)
		check(t, err)
		same(t, "transactional keys of "+name, values, list("txn "+name))
	}
	value, err := newRaw(t, v2).Get(ctx, key)
	check(t, err)
	if value != nil {
		t.Errorf("the default keyspace has %q", value)
	}
	_, err = rawkv.NewClientWithOpts(ctx, endpoints,
		rawkv.WithAPIVersion(v2), rawkv.WithKeyspace("green"), rawkv.WithSecurity(security("admin")))
	refused(t, "an unknown keyspace", err, "green")
}
