package compat

import (
	"bytes"
	"context"
	"slices"
	"time"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/tikvrpc"
)

// txnFaults describes what happens to the requests of one transaction of the workload.
type txnFaults struct {
	primaryPrewriteDelay, commitDelay, releaseDelay time.Duration
	// losesReleases drops the requests that release pessimistic locks.
	losesReleases bool
	// stalls drops the heartbeats, and makes the transaction pause until its locks have expired.
	stalls bool
	// repeats sends each successful request again, as after a lost response.
	repeats bool
	// crashesAfter is the number of requests after which all others are dropped, unless it is 0.
	crashesAfter int64
}

func (w *txnWorker) drawFaults() txnFaults {
	delay := func(chance int) time.Duration {
		if !w.percent(chance) {
			return 0
		}
		return time.Duration(w.Intn(150)) * time.Millisecond
	}
	faults := txnFaults{
		primaryPrewriteDelay: delay(15), commitDelay: delay(20), releaseDelay: delay(20),
		losesReleases: w.percent(10), stalls: w.percent(2), repeats: w.percent(10),
	}
	if w.percent(2) {
		faults.crashesAfter = 1 + w.Int63n(6)
	}
	return faults
}

// faultyLink is a client's transport. It delays, repeats and drops requests, but changes none.
type faultyLink struct {
	tikv.Client
	ledger *ledger
}

func (l *faultyLink) SendRequest(ctx context.Context, address string, request *tikvrpc.Request, timeout time.Duration) (*tikvrpc.Response, error) {
	send := func() (*tikvrpc.Response, error) { return l.Client.SendRequest(ctx, address, request, timeout) }
	if request.Type == tikvrpc.CmdCheckTxnStatus {
		response, err := send()
		if err == nil {
			l.ledger.onStatus(request.CheckTxnStatus(), response.Resp.(*kvrpcpb.CheckTxnStatusResponse))
		}
		return response, err
	}
	txn := l.sender(ctx, request)
	if txn == nil {
		return send()
	}
	faults, isDropped := txn.faults, false
	switch request.Type {
	case tikvrpc.CmdPrewrite:
		prewrite := request.Prewrite()
		txn.primary.Store(bytes.Clone(prewrite.PrimaryLock))
		if slices.ContainsFunc(prewrite.Mutations, func(m *kvrpcpb.Mutation) bool { return bytes.Equal(m.Key, prewrite.PrimaryLock) }) {
			time.Sleep(faults.primaryPrewriteDelay)
		}
	case tikvrpc.CmdCommit:
		time.Sleep(faults.commitDelay)
	case tikvrpc.CmdPessimisticRollback:
		time.Sleep(faults.releaseDelay)
		isDropped = faults.losesReleases
	case tikvrpc.CmdTxnHeartBeat:
		isDropped = faults.stalls
	}
	if faults.crashesAfter > 0 && txn.requests.Add(1) > faults.crashesAfter {
		l.ledger.count("abandoned")
		isDropped = true
	}
	if isDropped {
		// This is the only error that the client neither retries nor blames on the store.
		return nil, context.Canceled
	}
	response, err := send()
	if err == nil && faults.repeats {
		// A region error would tell the client that the request had no effect.
		if repeated, err := send(); err == nil {
			if regionError, _ := repeated.GetRegionError(); regionError == nil {
				return repeated, nil
			}
		}
	}
	return response, err
}

// callerKey is the context key for the start timestamp of the transaction that makes a call.
type callerKey struct{}

// sender returns the transaction that sends a write request about its own keys, or else nil.
func (l *faultyLink) sender(ctx context.Context, request *tikvrpc.Request) *txnRecord {
	write, ok := request.Req.(interface{ GetStartVersion() uint64 })
	if !ok || request.Type == tikvrpc.CmdResolveLock || request.Type == tikvrpc.CmdCheckSecondaryLocks {
		return nil
	}
	if caller, ok := ctx.Value(callerKey{}).(uint64); ok && caller != write.GetStartVersion() {
		return nil
	}
	return l.ledger.find(write.GetStartVersion())
}
