//! Hosts that have only systemd, sshd and an engine, and the laptop that manages them.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::lab::{Host, Systemd, binary};
use crate::laptop::Laptop;
use crate::requirements;
use crate::sh::{self, ensure_contains};

/// The script that builds the packages.
pub const BUILD: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/build");
/// Long enough to reboot three hosts on a busy machine.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(900);

/// Creates the user's key, and a wrapper that makes ssh read the laptop's configuration.
const SSH_SETUP: &str = r#"
    ssh-keygen -q -t ed25519 -N '' -f key
    printf '%s\n' "IdentityFile $HOME/key" "UserKnownHostsFile $HOME/known_hosts" 'BatchMode yes' >ssh_config
    printf '#!/bin/sh\nexec %s -F %s "$@"\n' "$(command -v ssh)" "$HOME/ssh_config" >wrapper
    install wrapper bin/ssh"#;

/// Enables sshd. The arguments are its path and the host's directory. `SHLVL` keeps Bash from running this
/// machine's `~/.bashrc` in each session, which can be slow, or wait for a lock that a power loss has left.
const SSHD_SETUP: &str = r#"
    cd "$1"; ssh-keygen -q -t ed25519 -N '' -f host_key
    printf '%s\n' "HostKey $1/host_key" "AuthorizedKeysFile $1/authorized_keys" 'StrictModes no' \
      'SetEnv SHLVL=1' >sshd_config
    printf '%s\n' '[Service]' Type=notify RuntimeDirectory=sshd "ExecStart=$0 -D -f $1/sshd_config -E $1/sshd.log" \
      '[Install]' WantedBy=multi-user.target >/etc/systemd/system/ssh.service
    SYSTEMCTL_SKIP_SYSV=1 systemctl enable --now ssh"#;

/// Creates a laptop with an SSH key.
pub fn laptop(host: &Host) -> Result<Laptop<'_>> {
    requirements::command("ssh", "openssh-client")?;

    let laptop = Laptop::new(host)?;
    check(laptop, SSH_SETUP, 0, &[])?;
    Ok(laptop)
}

/// Starts systemd and sshd on a host whose engine is stopped.
pub fn boot<'lab>(host: &'lab Host, laptop: Laptop<'_>) -> Result<Systemd<'lab>> {
    let sshd = requirements::command("sshd", "openssh-server")?;
    std::fs::copy(format!("{}/key.pub", laptop.home()), host.dir().join("authorized_keys"))?;

    let systemd = Systemd::bare(host)?;
    systemd.run(&["bash", "-ec", SSHD_SETUP, &sshd.to_string_lossy(), &host.dir().to_string_lossy()])?;
    Ok(systemd)
}

/// Adds a host's key to the laptop's known hosts.
pub fn trust(host: &Host, laptop: Laptop<'_>) -> Result<()> {
    let key = host.dir().join("host_key.pub");
    check(laptop, &format!(r#"echo "{} $(cat {})" >>known_hosts"#, host.address(), key.display()), 0, &[])
        .map(drop)
}

/// Runs a script on the laptop. Checks its exit code, and that its output has the expected texts.
pub fn check(laptop: Laptop<'_>, script: &str, code: i32, expected: &[&str]) -> Result<sh::Output> {
    let output = sh::run(&mut laptop.0.inside().command(laptop.command(script)), SCRIPT_TIMEOUT)?;
    let text = output.text();
    ensure!(output.code == Some(code), "`{script}` exited with {:?}: {text}", output.code);
    ensure!(!text.contains("SWMTKN"), "`{script}` printed a join token");
    for expected in expected {
        ensure_contains(&text, expected).with_context(|| format!("in the output of `{script}`"))?;
    }
    Ok(output)
}

/// Returns the directory of the test binaries.
pub fn programs() -> Result<String> {
    Ok(binary("node")?.parent().context("the program has no parent directory")?.display().to_string())
}
