# shellcheck shell=bash
# The table of gates. Each has one row:
#
#   row NAME TIER LANE INPUT... -- COMMAND...
#
# The tiers are `quick`, `landing` and `release`, and each includes those before it. A `tool` runs
# only when it is named. tiers.sh explains the lanes. Within a lane, gates start in this order, so
# the longest come first. An input is a path, or one of the @groups in results.sh.

t=server/tests
i=server/tests/interop

row format quick static @rust -- gate_format
row mutants_apply landing static @engine -- gate_mutants_apply
row test_tiers landing static @rust -- gate_test_tiers
row lint_scripts landing static @all -- gate_lint_scripts
row lint_go landing static '*.go' -- gate_lint_go
row lint_javascript landing static '*.js' '*.mjs' '*.ts' '*.json' -- gate_lint_javascript
row manual landing static @all -- gate_manual
row runner landing static .ci $t CONTRIBUTING.md -- python3 .ci/tests/runner.py

row build landing build @rust -- gate_build
row tests quick tests @all -- gate_tests
row workspace_tests landing tests @rust fuzz sim docs/embedding.md -- gate_workspace_tests
row simulator_tests quick simulator @engine -- cargo test --locked --test runs
row sweep landing simulator @engine -- gate_sweep
row lint quick checks @rust -- gate_lint

row kubernetes landing servers @product $i/kubernetes -- gate_kubernetes
row process_faults landing servers @product @engine -- gate_process_faults
row conformance landing servers @product $i/etcd/conformance $t/metrics.py -- gate_conformance
row v3_differential landing servers @product $i/etcd -- gate_v3_differential
row browser landing servers @product $t/eventsource -- gate_browser

row profiles release simulator @engine -- gate_profiles
row fresh_seeds release simulator @engine -- gate_fresh_seeds
row exhaust release simulator @engine -- gate_exhaust
row mutants release simulator @engine -- sim/mutants/run
row rustdoc release checks @rust -- env RUSTDOCFLAGS=-Dwarnings cargo doc --workspace --no-deps --locked
row dependencies release checks @rust deny.toml -- gate_dependencies
row advisories release checks Cargo.lock deny.toml -- gate_advisories
row oldest_rust release checks @product @engine -- gate_oldest_rust

row life release servers @product docs/{incidents,membership,production,security,standby,upgrade}.md $t/life $t/dist/sandbox.py -- gate_life
row dist release servers @product $t/dist $i/kubernetes -- gate_dist
row file_faults release servers @product $t/faults/files -- gate_file_faults
row process_faults_full release servers @product @engine -- gate_process_faults_full
row kubernetes_incidents release servers @product $i/kubernetes -- gate_kubernetes_incidents
row migration release servers @product $i/{etcd,kubernetes} docs/move.md -- gate_migration
row console release servers @product @runbooks $t/console 'package*.json' -- gate_console
row v3_clients release servers @product $i/{etcdctl,libraries,bursts,patroni,coredns} -- gate_v3_clients
row client_trouble release servers @product $i/{trouble,kubernetes} server/testing -- gate_client_trouble
row permissions release servers @product $i/etcd -- gate_permissions
row networks release servers @product $t/faults/{networks.py,transactions} $i/openssl -- gate_networks
row standby release servers @product $t/faults/{standby,two_sites}.py -- with_server 1200 $t/faults/standby.py
row small_disks release servers @product @it $t/faults/small_disk.py -- gate_small_disks
row corruption release servers @product $t/faults/corruption.py -- gate_corruption
row monitoring release servers @product $i/{prometheus,opentelemetry} -- gate_monitoring
row etcdctl release servers @product $i/etcdctl -- gate_etcdctl
row published_clients release servers @product $t/clients -- gate_published_clients
row discovery release servers @product $t/domains -- gate_discovery
row manual_examples release servers @product $t/tour docs README.md -- gate_manual_examples
row recipes release servers @product $i/recipes docs/examples -- gate_recipes
row continuous_backup release servers @product @it -- gate_continuous_backup
row certificate_chains release servers @product $i/etcd/chains -- gate_certificate_chains
row http3 release servers @product $i/aioquic -- gate_http3
row encryption release servers @product $t/faults/encryption.py docs/security.md -- gate_encryption

row stress release alone @product @it -- gate_stress
row small_memory release alone @product $t/faults/{small_memory.py,slow_checkpoints.c} -- gate_small_memory
row health release alone @product @it -- gate_health
row upgrade release alone @product @it @engine -- gate_upgrade
row instructions release alone @product benches/instructions.{py,txt} -- gate_instructions
row greedy release alone @product server/testing benches/{src,greedy} -- gate_greedy
row move release alone @product $i/{etcd,move,kubernetes} docs/move.md -- gate_move
row machines_kubeadm release alone @product $t/dist docs/{kubernetes,move,backup}.md -- gate_machines_kubeadm
row machines_systemd release alone @product docs/{incidents,installation,move,production,upgrade}.md $t/{dist,life} -- gate_machines_systemd
row machines_systemd_257 release alone @product docs/{installation,move}.md $t/dist -- gate_machines_systemd_257
row machines_containers release alone @product $t/dist docs/{installation,embedding}.md -- gate_machines_containers
row machines_kubelet release alone @product docs/{installation,kubernetes}.md $t/dist $i/kubernetes -- gate_machines_kubelet
row packaging release alone @all -- gate_packaging

row coverage tool alone @engine .ci/coverage.py -- gate_coverage
row corruption_full tool alone @all -- with_server 2400 $t/faults/corruption.py
row file_faults_full tool alone @all -- file_faults
row client_trouble_full tool alone @all -- gate_client_trouble_full
row bursts_full tool alone @all -- gate_bursts_full
row v3_full tool alone @all -- gate_v3_full
row dist_full tool alone @all -- gate_dist_full
row console_large tool alone @all -- gate_console_large
row btrfs tool alone @all -- gate_btrfs
row arm64 tool alone @all -- gate_arm64
row dist_arm64 tool alone @all -- gate_dist_arm64
row macos tool alone @all -- gate_macos

unset t i
