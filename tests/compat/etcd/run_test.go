// Keeps two servers in the same state, and compares what they return.

package etcd

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

type run struct {
	generator
	ctx                context.Context
	reference, subject *server
	streams            [2]*watchStreams
	// differences holds the first few. Later ones often follow from the first.
	differences []error
	// compared counts the comparisons by method and outcome.
	compared map[string]int
	step     int
}

// A call is a request that both servers have been sent.
type call struct {
	method             method
	request            proto.Message
	via                route
	reference, subject <-chan outcome
	cancel             context.CancelFunc
}

// aborted is the panic that ends play.
type aborted struct{}

// newRun starts with two servers that hold the same data at the same revisions.
func newRun(t *testing.T, seed uint64, reference, subject *server) *run {
	r := &run{ctx: t.Context(), reference: reference, subject: subject, compared: map[string]int{}}
	r.Rand = rand.New(rand.NewPCG(seed, 0))
	check(t, r.play(0, func() {
		r.highest = r.get(reference, keys[0]).Header.Revision
		for revision := range r.highest + 1 {
			r.commits = append(r.commits, revision)
		}
		for endpoint := range r.streams {
			r.streams[endpoint] = r.openStreams(endpoint)
		}
	}))
	return r
}

// play takes random steps, then the given ones, and returns the differences.
func (r *run) play(steps int, then ...func()) (err error) {
	defer func() {
		if cause := recover(); cause != nil && cause != (aborted{}) {
			panic(cause)
		}
		err = errors.Join(r.differences...)
	}()
	for range steps {
		r.step++
		r.randomStep()
	}
	for _, step := range then {
		step()
	}
	return nil
}

func (r *run) report(format string, arguments ...any) {
	r.differences = append(r.differences, fmt.Errorf("step %d: %s", r.step, fmt.Sprintf(format, arguments...)))
	if len(r.differences) == 5 {
		panic(aborted{})
	}
}

func (r *run) abort(format string, arguments ...any) {
	r.report(format, arguments...)
	panic(aborted{})
}

// do compares the outcomes of a request, and returns etcd's.
func (r *run) do(m method, request proto.Message) outcome {
	return r.finish(r.begin(m, request))
}

func (r *run) begin(m method, request proto.Message) *call {
	ctx, cancel := context.WithCancel(r.ctx)
	c := &call{method: m, request: request, via: r.route(), cancel: cancel}
	// In JSON, a gateway refuses undefined enum values that etcd tolerates. RangeStream has no JSON.
	c.via.json = c.via.json && m != kvRangeStream && !hasUndefinedEnum(request)
	c.reference = r.reference.send(ctx, c.via, m, request)
	c.subject = r.subject.send(ctx, c.via, m, r.toSubject(request, r.oneIn(2)))
	return c
}

func (r *run) finish(c *call) outcome {
	defer c.cancel()
	return r.compareNext(c)
}

func (c *call) String() string {
	return fmt.Sprintf("%s {%.2000v} %+v", c.method.path, c.request, c.via)
}

func (r *run) compareNext(c *call) outcome {
	want, got := r.receive(c, c.reference), r.receive(c, c.subject)
	if want.err == nil && want.response.GetHeader().GetRevision() > r.current() {
		if got.err != nil {
			r.abort("%v: only the subject failed: %v", c, got.err)
		}
		r.recordWrite(c, got.response.GetHeader().GetRevision())
	}
	r.compare(c.method, c, want, got)
	return want
}

func (r *run) receive(what any, outcomes <-chan outcome) (next outcome) {
	select {
	case next = <-outcomes:
	case <-time.After(timeout):
		r.abort("%v: no response", what)
	}
	return next
}

// recordWrite pairs the subject's revision of a write with etcd's next revision.
func (r *run) recordWrite(what any, revision int64) {
	if revision <= r.highest || revision >= 1e14 {
		r.abort("%v: a write has revision %d, after %d was reported", what, revision, r.highest)
	}
	r.commits, r.highest = append(r.commits, revision), revision
}

func (r *run) compare(m method, what any, want, got outcome) {
	if want.err != nil || got.err != nil {
		r.compared[m.path+" errors"]++
		if fmt.Sprint(want.err) != fmt.Sprint(got.err) {
			r.report("%v\n  etcd:    %v\n  subject: %v", what, want.err, got.err)
		}
		return
	}
	r.compared[m.path+" responses"]++
	r.highest = max(r.highest, got.response.GetHeader().GetRevision())
	r.toReference(got.response)
	if !proto.Equal(normalize(want.response), normalize(got.response)) {
		r.report("%v\n  etcd:    %.2000v\n  subject: %.2000v", what, want.response, got.response)
	}
}

// normalize removes what also differs between two etcd servers.
func normalize(message response) response {
	if h := message.GetHeader(); h != nil {
		h.ClusterId, h.MemberId, h.RaftTerm = min(h.ClusterId, 1), min(h.MemberId, 1), min(h.RaftTerm, 1)
	}
	switch m := message.(type) {
	case *pb.LeaseTimeToLiveResponse:
		slices.SortFunc(m.Keys, bytes.Compare)
		if m.GrantedTTL/2 < m.TTL && m.TTL < m.GrantedTTL {
			m.TTL = m.GrantedTTL
		}
	case *pb.LeaseLeasesResponse:
		slices.SortFunc(m.Leases, func(a, b *pb.LeaseStatus) int { return cmp.Compare(a.ID, b.ID) })
	}
	return message
}

// get reads a key from one server, without a comparison.
func (r *run) get(s *server, key string) *pb.RangeResponse {
	response, err := s.client(0).Get(r.ctx, key)
	if err != nil {
		r.abort("reading %q: %v", key, err)
	}
	return (*pb.RangeResponse)(response)
}

func (r *run) summary() string {
	text := fmt.Sprintf("no difference in %d steps, up to etcd's revision %d:", r.step, r.current())
	for _, kind := range slices.Sorted(maps.Keys(r.compared)) {
		text += fmt.Sprintf("\n%7d %s", r.compared[kind], kind)
	}
	return text
}
