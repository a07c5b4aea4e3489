package compat

import (
	"fmt"
	"math"
	"testing"

	"github.com/anishathalye/porcupine"
)

type kind int

const (
	// get observed the value `seen`.
	get kind = iota
	// put wrote `value`.
	put
	// swap observed `seen` and replaced it with `value` atomically.
	swap
	// maybeSwap writes `value` if the register holds `seen`. Its outcome is unknown.
	maybeSwap
)

// op is an operation on a register, with its result. An absent key has the empty value, and
// every other value is written by one operation only.
type op struct {
	kind        kind
	seen, value string
}

var registerModel = porcupine.Model{
	Init: func() any { return "" },
	Step: func(state, input, _ any) (bool, any) {
		op := input.(op)
		switch matches := state == op.seen; {
		case op.kind == get:
			return matches, state
		case op.kind == put || matches:
			return true, op.value
		default:
			return op.kind == maybeSwap, state
		}
	},
	DescribeOperation: func(input, _ any) string {
		op := input.(op)
		return fmt.Sprintf("%s %q → %q", [...]string{"get", "put", "swap", "maybe swap"}[op.kind], op.seen, op.value)
	},
}

// never is the return time of a write whose outcome is unknown. Such a write may take effect at any
// time after its call, including after every other operation, which is the same as not at all.
const never = math.MaxInt64

func during(call, ret int64, op op) porcupine.Operation {
	return porcupine.Operation{Call: call, Return: ret, Input: op}
}

func TestModel(t *testing.T) {
	type history = []porcupine.Operation
	putA, putB := during(1, 2, op{put, "", "a"}), during(3, 4, op{put, "", "b"})
	sees := func(at int64, value string) porcupine.Operation { return during(at, at+1, op{get, value, ""}) }
	for _, test := range []struct {
		name    string
		legal   bool
		history history
	}{
		{"latest value", true, history{putA, putB, sees(5, "b")}},
		{"stale read", false, history{putA, putB, sees(5, "a")}},
		{"lost write", false, history{putA, sees(5, "")}},
		{"aborted or torn read", false, history{putA, sees(5, "a|x")}},
		{"lost update", false, history{putA, during(3, 6, op{swap, "a", "b"}), during(4, 7, op{swap, "a", "c"})}},
		{"unknown write not applied", true, history{putA, during(3, never, op{put, "", "b"}), sees(5, "a")}},
		{"unknown write applied late", true, history{putA, during(3, never, op{maybeSwap, "a", "b"}), sees(5, "a"), sees(7, "b")}},
		{"unknown write undone", false, history{putA, during(3, never, op{put, "", "b"}), sees(5, "b"), sees(7, "a")}},
		{"unknown write before its call", false, history{putA, sees(3, "b"), during(5, never, op{put, "", "b"})}},
		{"unknown swap without a match", false, history{putA, during(3, never, op{maybeSwap, "x", "b"}), sees(5, "b")}},
		{"write sent twice", true, history{putA, during(1, never, op{put, "", "a"}), putB, sees(5, "b"), sees(7, "a")}},
		{"write sent once, applied twice", false, history{putA, putB, sees(5, "b"), sees(7, "a")}},
	} {
		if got := porcupine.CheckOperations(registerModel, test.history); got != test.legal {
			t.Errorf("%s: legal is %v, want %v", test.name, got, test.legal)
		}
	}
}
