//! Exposes the settings of a workload as command line options.

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};

use crate::settings::{Draft, KEYS, Mode, Section, Settings, ValueKind};

/// Returns an option for each setting that applies to a command, with the command's default in its help.
pub(crate) fn for_mode(mode: Mode) -> Vec<Arg> {
    let defaults = Draft::new(mode);
    let options = KEYS.iter().filter(|key| defaults.uses(key)).map(|key| {
        let default = if key.kind == ValueKind::Flag { None } else { (key.get)(&defaults) };
        let help = default.map_or_else(|| key.help.to_owned(), |value| format!("{} [default: {value}]", key.help));
        let option = Arg::new(key.name).long(key.name).value_name(key.syntax).help(help).allow_negative_numbers(true);
        let option = option.help_heading(heading(key.section, mode));
        match key.kind {
            ValueKind::Single => option,
            ValueKind::Flag => option.num_args(0..=1).default_missing_value("true"),
            ValueKind::Repeated => option.action(ArgAction::Append),
        }
    });
    options.collect()
}

fn heading(section: Section, mode: Mode) -> &'static str {
    match section {
        Section::Run => "Run",
        Section::NewTopics | Section::Backlog => "Created topics",
        Section::Producers => "Producers",
        Section::Records if mode == Mode::Consume => "Records of the backlog",
        Section::Records => "Records",
        Section::Consumers => "Consumers",
    }
}

/// The options depend on the command, so each command adds its own with [`for_mode`].
impl Args for Settings {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

impl FromArgMatches for Settings {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut settings = Self::default();
        settings.update_from_arg_matches(matches).map(|()| settings)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for key in KEYS {
            // The lookup fails for the options that the command does not have.
            for value in matches.try_get_many::<String>(key.name).ok().flatten().into_iter().flatten() {
                self.push(key, value.clone());
            }
        }
        Ok(())
    }
}
