# shellcheck shell=bash
# Gates for JavaScript, browsers and HTTP/3. All but the last need Node.js 20.11 or later.

# Installs the packages in package-lock.json, unless that file is the same as last time.
need_node_modules() (
    flock 8
    ! cmp -s package-lock.json node_modules/.installed || exit 0
    need npm npm
    npm ci --ignore-scripts --no-audit --no-fund --loglevel error
    cp package-lock.json node_modules/.installed
) 8>"${tools:?}/npm.lock"

gate_lint_javascript() {
    need_node_modules
    npm run --silent lint
}

gate_console() {
    need chromium chromium
    need certutil libnss3-tools
    need openssl openssl
    need python3 python3
    need_node_modules
    need_server
    isolate
    QUORATE_BINARY=${quorate:?} timeout 1200 npm test --silent
    QUORATE_BINARY=$quorate timeout 600 node --test --test-reporter=spec \
        server/tests/console/cross-site/browser.test.mjs
}

gate_console_large() {
    need chromium chromium
    need python3 python3
    need_node_modules
    need_server
    isolate
    QUORATE_BINARY=${quorate:?} timeout 900 node --test --test-reporter=spec \
        server/tests/console/large/large.test.mjs
}

gate_http3() {
    need_python 'aioquic>=1.2,<2'
    need_server
    isolate
    timeout 300 python3 server/tests/interop/aioquic/http3.py "${quorate:?}"
}
