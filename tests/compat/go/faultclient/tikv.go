package main

import (
	"context"
	"encoding/json"
	"os"
	"time"

	"github.com/pingcap/log"
	"github.com/tikv/client-go/v2/config"
	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
	"github.com/tikv/pd/client/opt"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"
)

// connectTiKV uses the client's default settings and no deadline. A short deadline would make the
// client drop its routes, which hides a server that fails to redirect it.
func connectTiKV(endpoints []string) handler {
	return connectTiKVWith(endpoints)
}

func connectTiKVWith(endpoints []string, rawOptions ...rawkv.ClientOpt) handler {
	logger, properties, err := log.InitLoggerWithWriteSyncer(&log.Config{Level: "info"}, os.Stderr, os.Stderr)
	check(err)
	log.ReplaceGlobals(logger, properties)
	ctx := context.Background()
	raw, err := rawkv.NewClientWithOpts(ctx, endpoints, rawOptions...)
	check(err)
	raw.SetAtomicForCAS(true)
	client, err := txnkv.NewClient(endpoints)
	check(err)
	return func(in request, out *reply) error {
		switch in.Op {
		case "get":
			value, err := raw.Get(ctx, []byte(in.Key))
			out.Values = []string{string(value)}
			return err
		case "swap":
			return swap(ctx, raw, in, out)
		case "txn":
			return transact(ctx, client, in, out)
		}
		panic("unknown operation " + in.Op)
	}
}

// connectTiKVWithTLS also enables the keepalive that docs/kubernetes.md asks for.
func connectTiKVWithTLS(arguments []string) handler {
	certs := arguments[0]
	config.UpdateGlobal(func(global *config.Config) {
		global.Security = config.NewSecurity(certs+"/ca.crt", certs+"/admin.crt", certs+"/admin.key", nil)
	})
	pings := grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 3 * time.Second})
	return connectTiKVWith(arguments[1:],
		rawkv.WithSecurity(config.GetGlobalConfig().Security), rawkv.WithPDOptions(opt.WithGRPCDialOptions(pings)))
}

func swap(ctx context.Context, raw *rawkv.Client, in request, out *reply) error {
	var expected []byte
	if in.Expected != "" {
		expected = []byte(in.Expected)
	}
	found, _, err := raw.CompareAndSwap(ctx, []byte(in.Key), expected, []byte(in.Value))
	// The client resends without an operation id, so a swap can find the value that it has written.
	if string(found) == in.Value {
		found = expected
	}
	out.Values, out.Undetermined = []string{string(found)}, err != nil
	return err
}

func transact(ctx context.Context, client *txnkv.Client, in request, out *reply) error {
	txn, err := client.Begin()
	if err != nil {
		return err
	}
	out.StartTS = txn.StartTS()
	for _, key := range in.Reads {
		entry, err := txn.Get(ctx, []byte(key))
		if err != nil && !tikverr.IsErrNotFound(err) {
			return err
		}
		out.Values = append(out.Values, string(entry.Value))
	}
	for _, key := range in.Writes {
		check(txn.Set([]byte(key), []byte(in.Value)))
	}
	var info transaction.TxnInfo
	txn.SetCommitCallback(func(text string, _ error) { check(json.Unmarshal([]byte(text), &info)) })
	err = txn.Commit(ctx)
	out.CommitTS, out.Undetermined = info.CommitTS, tikverr.IsErrorUndetermined(err)
	return err
}
