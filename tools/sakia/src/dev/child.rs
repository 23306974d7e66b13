//! Starts one process of the development cluster.

use sakia_bench::local;
use sakia_cli::error::CliError;
use sakia_cli::properties;

use super::DevArgs;
use super::layout::{ClusterProcess, Layout};
use super::secure;

pub(super) struct Process {
    pub(super) member: ClusterProcess,
    pub(super) child: local::Process,
}

impl Process {
    pub(super) fn start(member: ClusterProcess, layout: &Layout, args: &DevArgs) -> Result<Self, CliError> {
        let subcommand = match member {
            ClusterProcess::Bucket => "bucket",
            ClusterProcess::Console => "console",
            ClusterProcess::Controller | ClusterProcess::Broker(_) => "server",
        };
        let mut command = local::sakia_command(&std::env::current_exe().map_err(CliError::failed)?, subcommand);
        match member {
            ClusterProcess::Bucket => {
                // Use a subdirectory, because the given directory may contain other files.
                let dir = args.bucket_data.as_ref().map(|named| named.join("sakia-bucket"));
                command.arg("--data").arg(dir.unwrap_or_else(|| layout.dir(member)));
                command.args(["--port", &layout.port(member).to_string()]);
                command.args(args.store.bucket_options());
                if layout.is_secure {
                    command.arg("--secret-key-file").arg(secure::path(layout, secure::BUCKET_KEY_FILE));
                }
            }
            ClusterProcess::Console => {
                command.arg("--command-config").arg(layout.properties_file(member));
                command.args(["--bootstrap-server", &layout.bootstrap_servers()]);
                command.args(["--listen", &layout.address(member).to_string()]);
            }
            ClusterProcess::Controller | ClusterProcess::Broker(_) => {
                command.arg("--config").arg(layout.properties_file(member));
            }
        }
        // The generated config files are complete. Environment variables meant for another broker must not override them.
        for (variable, _) in std::env::vars_os().filter(|(name, _)| properties::is_config(&name.to_string_lossy())) {
            command.env_remove(variable);
        }
        local::use_bundled_bucket(&mut command, secure::bucket_key(layout)?.expose());
        Ok(Self { member, child: local::Process::start(&member.name(), command, &layout.log_file(member), None)? })
    }

    /// Returns why the process has fallen back to the epoll driver, if its log says that it has.
    pub(super) fn fallback_cause(&self) -> Option<String> {
        self.child.log_lines().find_map(|line| Some(line.split_once(sakia_io::FALLBACK_WARNING)?.1.trim().to_owned()))
    }
}
