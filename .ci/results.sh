# shellcheck shell=bash
# Finds a gate's result by the hash of its inputs.
#
# target/ci/GATE/HASH holds the gate's `log`, and its `result` once it has ended. A result is one
# line: `passed`, `FAILED` or `unchecked`, then the wall time and the CPU time in seconds. The next
# run replaces both, so each failure also leaves a `failed-TIME.log`.

# list_input INPUT: lists the files of a path or a group. Those of the product are listed by
# exclusion, so that a new file counts for all of its gates unless it is in one of these places.
list_input() {
    local pages
    case $1 in
    @all) list_files ;;
    @product)
        list_files ':!'{.ci,.github,docs,'*.md',book.toml,deny.toml,eslint.config.mjs,'package*.json'} \
            ':!'{benches,fuzz,sim,core/{tests,testdata,testing,examples},server/{tests,testing}}
        # The manifests decide the features, and nearly all scripts start the server with `launcher`.
        list_files '*Cargo.toml' server/tests/launcher
        ;;
    @rust) list_input @product && list_files '*.rs' ;;
    @engine) list_files .cargo '*Cargo.toml' Cargo.lock core runtime/storage sim ;;
    @it) list_files server/{tests/it,testing} ;;
    @runbooks)
        mapfile -t pages < <(grep -oP '"\K[\w-]+(?=(\.md)?")' server/src/console/runbooks.rs |
            sed 's,.*,docs/&.md,')
        list_files "${pages[@]}"
        ;;
    @*) fail "there is no group of inputs $1" ;;
    *) list_files "$1" ;;
    esac
}

# list_inputs GATE: prints the mode, hash and name of each file that the gate depends on.
list_inputs() {
    local input inputs
    read -ra inputs <<<"${inputs_of[$1]:?}"
    for input in "${inputs[@]}"; do
        list_input "$input"
    done
}

# list_code GATE: prints the gate's row and the shell code that it can reach. So the fix of one
# gate's function outdates no other.
list_code() {
    awk -v "gate=$1" -f .ci/reachable.awk .ci/run .ci/*.sh
}

# Each worker has one of its own.
tree_index=${scratch:?}/index

# Hashes the working tree, with its uncommitted and untracked files, into a private git index. Git
# reads only the files that have changed since the last call, and stores no objects.
scan_tree() {
    {
        git ls-files -z --cached --others --exclude-standard
        # An untracked file of the last scan may have been deleted.
        GIT_INDEX_FILE=$tree_index git ls-files -z
    } | GIT_INDEX_FILE=$tree_index git update-index --add --remove --replace --info-only -z --stdin
}

# list_files PATHSPEC...: lists files as of the last `scan_tree`.
list_files() {
    GIT_INDEX_FILE=$tree_index git -c core.quotePath=false ls-files --stage -- "$@"
}

# list_change_times GATE: unlike the hashes of its inputs, these show an edit that has been undone.
list_change_times() {
    # A file that has just been deleted prints an error instead, which differs from its time too.
    list_inputs "$1" | cut -f 2 | sort -u | xargs -d '\n' stat --printf '%n\t%z\n' -- 2>&1 || true
    printf '.ci\t%s\n' "$(list_code "$1" | sha256sum)"
}

# Prints the variables that select other cases, programs or compiler settings than the usual ones.
list_overrides() {
    local name
    for name in $(compgen -e); do
        case $name in
        QUORATE_CI_JOBS) ;;
        QUORATE_* | BENCH_* | PROPTEST_* | UPDATE_EXPECT | LOAD_SECONDS | CHROMIUM) ;&
        *RUSTFLAGS | CARGO_PROFILE_*)
            echo "$name=${!name}"
            ;;
        esac
    done
}

overrides=$(list_overrides)

# result_directory GATE: prints the directory for the gate's inputs, as of the last `scan_tree`.
result_directory() {
    local hash
    hash=$({ rustc --version && echo "$overrides" && list_code "$1" && list_inputs "$1"; } |
        sha256sum) || return
    echo "target/ci/$1/${hash:0:20}"
}

# An override can name a program outside the tree, whose changes the hash would not show.
may_reuse_results() {
    [ -z "${CI:-}" ] && [ -z "$overrides" ]
}
