//! Runs the script on real file systems, in a mount namespace with its own `/etc/fstab`.

use std::process::Command;

use super::SCRIPT;

const SETUP: &str = r#"
    root=$PWD/engine; data=$root/volumes/db/_data; MIB=1048576
    mkdir -p "$data" bin; touch fstab "$root/volumes/metadata.db"
    mount --bind fstab /etc/fstab; mount -t tmpfs none /run
    echo rows >"$data/table"; chown 70:70 "$data"; setfattr -n trusted.shoal -v stamp "$data"

    store() { sh -c "$SCRIPT" shoal apply "$root" "${2:-}" "$((${1:-600} * MIB))"; }
    fails() { if output=$(store "${@:2}" 2>&1); then false; else grep -F -- "$1" <<<"$output"; fi; }
    breaks() { printf '#!/bin/sh\n%s\n' "$2" >"bin/$1"; chmod +x "bin/$1"; }
    is_unchanged() { [ "$(ls "$root"; cat "$data/table" /etc/fstab)" = $'volumes\nrows' ]; }
    is_moved() { [ "$(stat -f -c %T "$data") $(cat "$data/table") $(grep -c btrfs /etc/fstab)" = 'btrfs rows 1' ]; }
    PATH=$PWD/bin:$PATH
"#;

fn run(steps: &str) {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new("unshare");
    command.args([
        "--mount",
        "bash",
        "-ec",
        &format!("{SETUP}\ntrap 'echo $BASH_COMMAND $output >&2' ERR\n{steps}"),
    ]);

    let output = command.env("SCRIPT", SCRIPT).current_dir(&dir).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
#[ignore = "needs root and btrfs-progs"]
fn store_keeps_the_volumes_and_grows() {
    run(r#"
        store
        umount "$root/volumes"
        fails 'is not mounted'
        mount "$root/volumes"
        is_moved
        [ "$(stat -c %u "$data") $(getfattr --only-values -n trusted.shoal "$data")" = '70 stamp' ]
        grep rows "$root/volumes.before-store/db/_data/table"

        fails 'at least the present size' 550
        store 700
        [ $(df -B1 --output=size "$data" | tail -1) = $((700 * MIB)) ]
    "#);
}

#[test]
#[ignore = "needs root and btrfs-progs"]
fn failed_store_changes_nothing() {
    run(r#"
        fails 'too small' 100
        fails 'has only' 1000000000
        fails 'expected a block device' 600 /dev/null
        (flock 7; fails 'the engine runs') 7<"$root/volumes/metadata.db"

        mkdir 'container 1' "$data/part 1"
        for source in "$data" "$data/part 1" "$root/volumes"; do
            mount --bind "$source" 'container 1'
            fails 'a container still uses'
            umount 'container 1'
        done
        fails 'a program still writes' 7>>"$data/table"

        mount -o remount,bind,ro /etc/fstab
        fails '/etc/fstab is read-only'
        mount -o remount,bind,rw /etc/fstab

        breaks cp 'echo disk error >&2; exit 1'
        fails 'disk error'
        is_unchanged
    "#);
}

#[test]
#[ignore = "needs root and btrfs-progs"]
fn killed_store_command_can_be_repeated() {
    run(r#"
        breaks mv 'kill -9 $PPID'
        fails Copying
        echo later >"$data/log"

        breaks mv '/bin/mv "$@"; kill -9 $PPID'
        fails Copying
        rm bin/mv
        store
        is_moved
        grep later "$data/log"
    "#);
}

#[test]
#[ignore = "needs root and btrfs-progs"]
fn store_formats_only_an_empty_device() {
    run(r#"
        truncate -s 600M disk; mkfs.ext4 -q disk
        device=$(losetup --find --show disk); trap 'losetup -d $device' EXIT
        fails 'expected an empty device' 600 "$device"
        [ "$(blkid -p -s TYPE -o value "$device")" = ext4 ]

        wipefs -a "$device"
        store 600 "$device"
        is_moved
    "#);
}
