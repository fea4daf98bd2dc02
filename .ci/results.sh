# shellcheck shell=bash
# Finds a gate's result by the hash of its inputs.
#
# target/ci/GATE/HASH holds the gate's `log`, and its `result` once it has ended. A result is one
# line: `passed` or `FAILED`, then the wall time and the CPU time in seconds. The next run replaces
# both, so each failure also leaves a `failed-TIME.log`.

# Every other file is an input of every gate but the simulator's, so a new file needs no entry here.
rarely_read=(
    docs {CHANGELOG,README,SECURITY}.md book.toml .ci/released-failures.txt benches/instructions.txt
)

# list_inputs GATE: prints the mode, hash and name of each file that the gate depends on.
list_inputs() {
    case $1 in
    simulator_tests | sweep* | profiles | determinism | fresh_seeds | exhaust | mutants | coverage)
        list_files .cargo '.ci/*.sh' .ci/run '*Cargo.toml' Cargo.lock core runtime/storage sim
        return
        ;;
    esac
    list_files "${rarely_read[@]/#/:!}"
    case $1 in
    # The tests check references to every page, and the console serves many.
    manual | tests | manual_examples | console | install | released_scripts | machines_*)
        list_files "${rarely_read[@]}"
        ;;
    workspace_tests) list_files docs/{embedding,test-server}.md ;;
    runner) list_files docs/contributing.md ;;
    dist | dist_full) list_files docs/kubernetes.md ;;
    follow) list_files docs/migrating-from-etcd.md ;;
    health) list_files docs/releases.md ;;
    encryption) list_files docs/security.md ;;
    life) list_files docs/{production,security,membership,incidents,standby,releases}.md ;;
    recipes) list_files docs/{clients,recipes}.md ;;
    released_tests) list_files .ci/released-failures.txt ;;
    instructions) list_files benches/instructions.txt ;;
    esac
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
    hash=$({ rustc --version && echo "$overrides" && list_inputs "$1"; } | sha256sum) || return
    echo "target/ci/$1/${hash:0:20}"
}

# An override can name a program outside the tree, whose changes the hash would not show.
may_reuse_results() {
    [ -z "${CI:-}" ] && [ -z "$overrides" ]
}
