// Translates between etcd's consecutive revisions and the subject's, which have gaps.

package etcd

import (
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protopath"
	"google.golang.org/protobuf/reflect/protorange"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// future is a revision that neither server reaches.
const future = 9e18

type revisions struct {
	// commits holds, at each of etcd's revisions, the subject's revision of the same write.
	commits []int64
	// highest is the highest revision that the subject has reported.
	highest int64
	// compacted is etcd's revision of the last compaction.
	compacted int64
}

func (v *revisions) current() int64 { return int64(len(v.commits)) - 1 }

// toSubject returns a request in the subject's numbering. With inGap, reads and watches name an
// equivalent revision between two writes, as clients do that use a header or add one to a revision.
func (v *revisions) toSubject(request proto.Message, inGap bool) proto.Message {
	request = proto.Clone(request)
	commits := append(slices.Clip(v.commits), v.highest+1)
	renumber(request, func(field protoreflect.FullName, revision int64) int64 {
		switch {
		case revision < 0 || revision == future:
			return revision
		case inGap && field == "etcdserverpb.RangeRequest.revision":
			return commits[revision+1] - 1
		case inGap && field.Name() == "start_revision" && revision != v.compacted:
			return commits[revision-1] + 1
		}
		return commits[revision]
	})
	return request
}

// toReference renumbers a response of the subject. A header stands for the last write at or below
// it. Any other revision must be exactly that of a write, or else is negated so that it differs.
func (v *revisions) toReference(response proto.Message) {
	renumber(response, func(field protoreflect.FullName, revision int64) int64 {
		index, exact := slices.BinarySearch(v.commits, revision)
		switch {
		case exact:
			return int64(index)
		case field.Parent() == proto.MessageName(&pb.ResponseHeader{}):
			return int64(index) - 1
		}
		return -revision
	})
}

// renumber replaces every revision other than zero in a message.
func renumber(message proto.Message, replace func(protoreflect.FullName, int64) int64) {
	_ = protorange.Range(message.ProtoReflect(), func(path protopath.Values) error {
		last := path.Index(-1)
		if field := last.Step.FieldDescriptor(); field != nil && isRevision(field) && last.Value.Int() != 0 {
			revision := replace(field.FullName(), last.Value.Int())
			path.Index(-2).Value.Message().Set(field, protoreflect.ValueOfInt64(revision))
		}
		return nil
	})
}

func isRevision(field protoreflect.FieldDescriptor) bool {
	return field.Name() == "rev" || strings.HasSuffix(string(field.Name()), "revision")
}
