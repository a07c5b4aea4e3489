# shellcheck shell=bash
# Toolchains for the programs in tests/compat, and their linters. Sourced by common.sh.

COMPAT_VENV="$QUORATE_CACHE/compat-venv"
RAW_CLIENT_VENV="$QUORATE_CACHE/raw-client-0.0.4"

# Installs version $2 of the PyPI package $1 into COMPAT_VENV, unless it is there.
pip_install() {
    set_up_venv "$COMPAT_VENV"
    if ! compgen -G "$COMPAT_VENV/lib/*/site-packages/${1//-/_}-$2.dist-info" >/dev/null; then
        say "fetching $1 $2 from PyPI"
        "$COMPAT_VENV/bin/pip" install --quiet --disable-pip-version-check "$1==$2"
    fi
}

# Succeeds if `go` is recent enough for the modules, or can switch to a toolchain that is.
have_go() {
    (cd "$QUORATE_ROOT/tests/compat/etcd" && go list -m) >/dev/null 2>&1
}

# Puts a suitable Go on the PATH: the installed one, conda-forge's, or Debian's.
set_up_go() {
    have_go && return
    local wanted prefix="$QUORATE_CACHE/go"
    wanted="$(sed -n 's/^go //p' "$QUORATE_ROOT/tests/compat/etcd/go.mod")"
    unset GOROOT
    export PATH="$prefix/bin:$PATH"
    have_go && return
    if ! conda_create "$prefix" "go-nocgo>=$wanted" && apt_install golang-go; then
        # From version 1.21 on, Go downloads the toolchain that a module asks for.
        export GOTOOLCHAIN=auto
    fi
    hash -r
    have_go || fail "Go $wanted or newer is missing: install it, or micromamba, and run this again"
}

set_up_java() {
    javac -version >/dev/null 2>&1 || install_packages "a JDK" default-jdk-headless
    need_program mvn maven
}

# The PyPI package tikv-client has neither a source package nor a wheel for a Python after 3.11.
set_up_raw_client() {
    "$RAW_CLIENT_VENV/bin/python" -c 'import tikv_client' 2>/dev/null && return
    python3.11 -m venv --clear "$RAW_CLIENT_VENV" >/dev/null 2>&1 || conda_create "$RAW_CLIENT_VENV" python=3.11 pip ||
        fail "tikv-client needs Python 3.11: install it with venv, or micromamba, and run this again"
    "$RAW_CLIENT_VENV/bin/python" -m pip install --quiet --disable-pip-version-check tikv-client==0.0.4
}

set_up_python_linters() {
    pip_install ruff 0.17.9
    pip_install mypy 2.5.0
}

# Checks the format of the Go and Python programs, and runs their linters.
lint_compat() {
    set_up_go
    set_up_python_linters
    (
        cd "$QUORATE_ROOT/tests/compat" || exit
        unformatted="$("$(go env GOROOT)/bin/gofmt" -l .)"
        [ -z "$unformatted" ] || fail "run gofmt -w in tests/compat: $unformatted"
        go -C go vet ./...
        etcd_go vet ./...
        etcd_go vet "$QUORATE_ROOT"/tests/compat/passwords/*.go
        # The module around this one has only imports, and would compile Kubernetes.
        CGO_ENABLED=0 go -C kubernetes/server vet ./...
    )
    "$COMPAT_VENV/bin/ruff" check --quiet --no-cache "$QUORATE_ROOT"/tests/{compat,bench,docs,kubernetes}
    "$COMPAT_VENV/bin/ruff" format --quiet --no-cache --diff "$QUORATE_ROOT"/tests/{compat,bench,docs,kubernetes}
    local examples=("$QUORATE_ROOT"/client/examples/*.py) config="$QUORATE_ROOT/tests/compat/ruff.toml"
    "$COMPAT_VENV/bin/ruff" check --quiet --no-cache --config "$config" "${examples[@]}"
    "$COMPAT_VENV/bin/ruff" format --quiet --no-cache --config "$config" --diff "${examples[@]}"
    "$COMPAT_VENV/bin/mypy" --strict --ignore-missing-imports --cache-dir=/dev/null "${examples[@]}" \
        "$QUORATE_ROOT"/tests/{docs,kubernetes,compat/kubernetes}/*.py
    "$COMPAT_VENV/bin/mypy" --strict --follow-imports=silent --cache-dir=/dev/null \
        "$QUORATE_ROOT"/tests/bench/{emulation,large}.py
}
