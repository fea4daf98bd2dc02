# shellcheck shell=bash
# Which gates belong to which tier, and which of them run side by side. Each tier includes the one
# before it. The gate `runner` checks that every gate is listed here exactly once.
# shellcheck disable=SC2034 # .ci/run and its test read these lists.

quick_tier=(format tests simulator_tests lint)

# These need no build, and run beside it.
static_gates=(format mutants_apply test_tiers lint_scripts lint_go lint_javascript manual runner)

# These need only CPU time, and hold cargo's lock on target/debug.
checking_gates=(lint released_api)

# These start servers and mostly wait, so several run at once. The longest come first.
server_gates=(kubernetes process_faults conformance v3_differential browser)
server_jobs=${QUORATE_CI_JOBS:-2}

landing_tier=(
    "${static_gates[@]}"
    build
    tests
    simulator_tests
    workspace_tests
    sweep
    "${checking_gates[@]}"
    "${server_gates[@]}"
)

# These need only CPU time too.
release_checking_gates=(rustdoc dependencies semver oldest_rust)
release_simulator_gates=(determinism sweep_full profiles fresh_seeds exhaust mutants)

release_server_gates=(
    life
    dist
    file_faults
    process_faults_full
    kubernetes_outages
    migration
    console
    v3_clients
    client_trouble
    kubernetes_runbook
    follow
    permissions
    networks
    standby
    small_disks
    corruption
    monitoring
    etcdctl
    etcdctl_v3
    etcd_import
    published_clients
    discovery
    manual_examples
    recipes
    v3_import
    continuous_backup
    certificate_chains
    cross_site
    http3
    tracing
    encryption
)

machine_gates=(machines_{systemd,systemd_257,containers,kubelet})

# Each of these runs alone, because it keeps all cores busy or needs an idle machine.
release_exclusive_gates=(
    stress
    health
    upgrade
    released_tests
    released_scripts
    upgrade_from_{9cb0e16a,5c324b6d,31e47ec0,b0e18c17,0c427947,db3e498}
    instructions
    greedy
    kubernetes_migration
    "${machine_gates[@]}"
    install
)

release_tier=(
    "${landing_tier[@]}"
    "${release_checking_gates[@]}"
    "${release_simulator_gates[@]}"
    "${release_server_gates[@]}"
    "${release_exclusive_gates[@]}"
)

# These run only when named. docs/contributing.md says what each is for.
tool_gates=(
    coverage
    {corruption,file_faults,client_trouble,bursts,v3,dist}_full
    console_large
    btrfs
    arm64
    dist_arm64
    macos
)

run_quick() {
    start_worker 0 tests simulator_tests
    start_worker 19 format lint
    await_workers
}

run_landing() {
    start_worker 0 "${static_gates[@]}"
    run_in_turn build
    if has_passed build; then
        # Work that needs only CPU time has the lowest priority, and fills the tests' idle time.
        start_worker 19 simulator_tests sweep
        run_in_turn tests workspace_tests
        start_worker 19 "${checking_gates[@]}"
        start_server_workers "${server_gates[@]}"
    fi
    await_workers
}

run_release() {
    run_landing
    has_passed build || return 0
    start_worker 19 "${release_simulator_gates[@]}" "${release_checking_gates[@]}"
    start_server_workers "${release_server_gates[@]}"
    await_workers
    run_in_turn "${release_exclusive_gates[@]}"
}

start_server_workers() {
    for _ in $(seq "$server_jobs"); do
        start_worker 0 "$@"
    done
}
