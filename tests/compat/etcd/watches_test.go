// Compares watches. Servers may batch revisions differently, so each watcher's events are collected
// until a progress notification says that they are complete.

package etcd

import (
	"fmt"
	"maps"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
)

// fragmentBytes is the size from which etcd splits a response, if the watcher allows it.
const fragmentBytes = 2 << 20

// watchStreams is a stream to each server, with the same watchers.
type watchStreams struct{ reference, subject *watchStream }

type watchStream struct {
	requests pb.Watch_WatchClient
	outcomes <-chan outcome
	watchers map[int64]*watcher
	progress int64
}

type watcher struct {
	request *pb.WatchCreateRequest
	// events have not been compared yet.
	events []*mvccpb.Event
	// complete is the revision up to which no more events may arrive.
	complete int64
}

func (r *run) openStreams(endpoint int) *watchStreams {
	open := func(s *server) *watchStream {
		stream, err := pb.NewWatchClient(s.client(endpoint).ActiveConnection()).Watch(r.ctx, largeResponses)
		if err != nil {
			r.abort("opening a watch stream: %v", err)
		}
		outcomes := make(chan outcome, 1<<16)
		go s.forward(r.ctx, watch, func(into response) error { return stream.RecvMsg(into) }, outcomes)
		return &watchStream{requests: stream, outcomes: outcomes, watchers: map[int64]*watcher{}}
	}
	return &watchStreams{open(r.reference), open(r.subject)}
}

func creation(request *pb.WatchCreateRequest) *pb.WatchRequest {
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: request}}
}

func (r *run) createWatch(s *watchStreams, request *pb.WatchCreateRequest) {
	r.sendTo(s.reference, creation(request))
	r.sendTo(s.subject, r.toSubject(creation(request), r.oneIn(2)).(*pb.WatchRequest))
	r.compareCreation(s, request)
}

func (r *run) compareCreation(s *watchStreams, request *pb.WatchCreateRequest) {
	switch created := r.compareControl(s, request); {
	case created.Canceled:
	case request.StartRevision != 0 && request.StartRevision < r.compacted:
		r.compareControl(s, request)
		// etcd reserves the id of a compacted watcher until the client cancels it.
		r.cancelWatch(s, created.WatchId)
	default:
		s.reference.watchers[created.WatchId] = &watcher{request: request}
		s.subject.watchers[created.WatchId] = &watcher{request: request}
	}
}

func (r *run) cancelWatches() {
	r.compareEvents()
	for _, s := range r.streams {
		for _, id := range slices.Sorted(maps.Keys(s.reference.watchers)) {
			if r.oneIn(3) {
				r.cancelWatch(s, id)
			}
		}
	}
}

func (r *run) cancelWatch(s *watchStreams, id int64) {
	cancel := &pb.WatchCancelRequest{WatchId: id}
	request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: cancel}}
	for _, stream := range []*watchStream{s.reference, s.subject} {
		r.sendTo(stream, request)
		// The second request names an unknown watcher, and must get no response.
		r.sendTo(stream, request)
		delete(stream.watchers, id)
	}
	r.compareControl(s, request)
}

// replayHistory watches on a call of its own, whose request side is closed. It may use JSON.
func (r *run) replayHistory() {
	start := max(r.recentRevision(), r.compacted)
	request := &pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: start, PrevKv: r.oneIn(2)}
	c := r.begin(watch, creation(request))
	defer c.cancel()
	s := &watchStreams{
		&watchStream{outcomes: c.reference, watchers: map[int64]*watcher{}},
		&watchStream{outcomes: c.subject, watchers: map[int64]*watcher{}},
	}
	r.compareCreation(s, request)
	r.write()
	for stream, last := range r.lastWrite(s) {
		for stream.watchers[0].complete < last {
			r.collect(stream, r.watchResponse(r.receive(c, stream.outcomes)))
		}
	}
	r.compareCollected(s)
}

// compareEvents compares all events up to a new write, which no earlier progress notification covers.
func (r *run) compareEvents() {
	r.write()
	for _, s := range r.streams {
		for stream, last := range r.lastWrite(s) {
			r.awaitProgress(stream, last)
		}
		r.compareCollected(s)
	}
}

func (r *run) lastWrite(s *watchStreams) map[*watchStream]int64 {
	return map[*watchStream]int64{s.reference: r.current(), s.subject: r.commits[r.current()]}
}

// awaitProgress repeats its request, because etcd drops it while a watcher is behind.
func (r *run) awaitProgress(s *watchStream, revision int64) {
	request := &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}
	deadline, again := time.After(timeout), time.After(0)
	for len(s.watchers) > 0 && s.progress < revision {
		select {
		case next := <-s.outcomes:
			r.collect(s, r.watchResponse(next))
		case <-again:
			r.sendTo(s, &pb.WatchRequest{RequestUnion: request})
			again = time.After(20 * time.Millisecond)
		case <-deadline:
			r.abort("progress stays at %d, below %d", s.progress, revision)
		}
	}
}

// compareControl compares the next responses that create or cancel a watcher, and returns etcd's.
func (r *run) compareControl(s *watchStreams, request proto.Message) *pb.WatchResponse {
	what := fmt.Sprintf("watch {%v}", request)
	next := func(stream *watchStream) *pb.WatchResponse {
		for {
			response := r.watchResponse(r.receive(what, stream.outcomes))
			if response.Created || response.Canceled {
				return response
			}
			r.collect(stream, response)
		}
	}
	want, got := next(s.reference), next(s.subject)
	r.compare(watch, what, outcome{response: want}, outcome{response: got})
	return want
}

// collect records events or progress, and checks their order and framing.
func (r *run) collect(s *watchStream, response *pb.WatchResponse) {
	w, header := s.watchers[response.WatchId], response.Header.GetRevision()
	if response.Created || response.Canceled || w == nil && len(response.Events) > 0 {
		r.abort("unexpected watch response {%.500v}", response)
	}
	if response.WatchId == -1 {
		s.progress = header
	}
	if len(response.Events) == 0 {
		return
	}
	oversized := len(response.Events) > 1 && proto.Size(response) > fragmentBytes
	if w.request.Fragment && oversized || !w.request.Fragment && response.Fragment {
		r.report("watch {%v}: a response of %d bytes has fragment = %t", w.request, proto.Size(response), response.Fragment)
	}
	for _, event := range response.Events {
		revision := event.Kv.GetModRevision()
		if revision <= w.complete || revision > header {
			r.report("watch {%v}: an event at %d follows all of %d, with header %d", w.request, revision, w.complete, header)
		}
		w.events, w.complete = append(w.events, event), revision-1
	}
	if !response.Fragment {
		w.complete = header
	}
}

func (r *run) compareCollected(s *watchStreams) {
	for _, id := range slices.Sorted(maps.Keys(s.reference.watchers)) {
		request := s.reference.watchers[id].request
		want, got := s.reference.watchers[id].take(), s.subject.watchers[id].take()
		r.compared["watch events"] += len(want)
		r.toReference(&pb.WatchResponse{Events: got})
		for _, event := range got {
			// etcd has discarded the previous values at the compaction revision, but a gateway has not.
			if event.Kv.GetModRevision() == r.compacted {
				event.PrevKv = nil
			}
		}
		for len(want) > 0 && len(got) > 0 && proto.Equal(want[0], got[0]) {
			want, got = want[1:], got[1:]
		}
		if len(want)+len(got) > 0 {
			r.report("events of watch {%v}, compacted at %d\n  etcd:    %.1000v\n  subject: %.1000v",
				request, r.compacted, want[:min(len(want), 1)], got[:min(len(got), 1)])
		}
	}
}

func (w *watcher) take() []*mvccpb.Event {
	events := w.events
	w.events = nil
	return events
}

func (r *run) sendTo(s *watchStream, request *pb.WatchRequest) {
	if err := s.requests.Send(request); err != nil {
		r.abort("sending {%v}: %v", request, err)
	}
}

func (r *run) watchResponse(next outcome) *pb.WatchResponse {
	if next.err != nil {
		r.abort("a watch stream failed: %v", next.err)
	}
	return next.response.(*pb.WatchResponse)
}
