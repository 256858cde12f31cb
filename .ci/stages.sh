# shellcheck shell=bash
# The stage runner that .ci/run and .ci/release share. The stage `some-name` is the function `stage_some_name`.

# In CI, a skipped test counts as a failure.
export CI=true
export PATH=$PWD/.tools/bin:$PATH
unset PYTHONDONTWRITEBYTECODE
export CURRENT_ETCD=3.7
PYTEST=(.venv/bin/pytest --dist loadfile -n "${PROCESS_WORKERS:-4}")

# Installs Debian packages, unless all are present.
install_packages() {
    dpkg --status "$@" &> /dev/null && return
    local as_root=()
    ((EUID == 0)) || as_root=(sudo)
    "${as_root[@]}" apt-get update -qq
    "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends "$@" > /dev/null
}

# Installs what tests/process needs: a browser, SSH, age, HAProxy, ip, rpm, and a software TPM and HSM with their tools.
set_up_process_tests() {
    install_packages age chromium chromium-headless-shell gnutls-bin haproxy iproute2 jq libtss2-tcti-swtpm0 \
        opensc openssh-client openssh-server procps rpm softhsm2 swtpm swtpm-tools tpm2-tools
    make setup tools
}

# Makes the rest of the stage use this etcd release series, and fails if it cannot be installed.
use_etcd() {
    python3 tools/install.py "etcd-$1"
    test -x ".tools/etcd-$1/etcd"
    export SOUVERIX_TEST_ETCD=$1 PATH=$PWD/.tools/etcd-$1:$PATH
}

# Runs pytest with the arguments. Unless RERUN=0, reruns failed tests once, and reports them as flaky if they pass.
run_process_tests() {
    local cache failed status=0
    cache=$(mktemp --directory --tmpdir="$scratch")
    "${PYTEST[@]}" -o "cache_dir=$cache" "$@" || status=$?
    # Any exit code other than 1 means that pytest did not run all tests, or that all passed.
    [[ $status == 1 && ${RERUN:-1} != 0 ]] || return "$status"
    mapfile -t failed < <(jq --raw-output 'keys[]' "$cache/v/cache/lastfailed")
    # Many failures are not flakiness. Neither is a file that could not be collected.
    ((${#failed[@]} > 0 && ${#failed[@]} <= 20)) || return 1
    printf '%s\n' "${failed[@]}" | grep --quiet --invert-match :: && return 1
    .venv/bin/pytest "${failed[@]}" || return 1
    printf 'FLAKY (passed on rerun; fix it): %s\n' "${failed[@]}" >> "$scratch/flaky"
}

# Runs the stages that the arguments name, or all of STAGES. Continues after a failure, and fails at the end.
run_stages() {
    local stage started_s elapsed_s result status=0 summary=()
    (($#)) || set -- "${STAGES[@]}"
    for stage; do
        if [[ " ${STAGES[*]} " != *" $stage "* ]]; then
            printf 'Usage: [RERUN=0] %s [STAGE]...\nStages: %s\n' "$0" "${STAGES[*]}" >&2
            [[ $stage == --help || $stage == -h ]] && return
            return 2
        fi
    done
    scratch=$(mktemp --directory)
    trap 'rm -rf "$scratch"' EXIT
    touch "$scratch/flaky"
    for stage; do
        echo "=== $stage"
        started_s=$SECONDS
        # Bash ignores `set -e` inside a condition, so the stage must be a statement of its own.
        set +e
        (set -e; "stage_${stage//-/_}")
        case $? in
            0) result=passed ;;
            *) result=FAILED status=1 ;;
        esac
        set -e
        elapsed_s=$((SECONDS - started_s))
        summary+=("$(printf '%-14s %s in %dm%02ds' "$stage" "$result" $((elapsed_s / 60)) $((elapsed_s % 60)))")
        echo "=== ${summary[-1]}"
    done
    printf '\n=== Summary (%dm%02ds)\n' $((SECONDS / 60)) $((SECONDS % 60))
    printf '%s\n' "${summary[@]}"
    cat "$scratch/flaky"
    return "$status"
}
