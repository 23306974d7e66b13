//! Counts the tasks of each member, and finds the least loaded member outside some processes in logarithmic time.

use std::collections::{BTreeMap, BTreeSet};

/// The resolution of a process's average load, which is kept as an integer.
const AVERAGE_SCALE: usize = 1024;

#[derive(Default)]
struct Process {
    /// The load and the position of each member.
    members: BTreeSet<(usize, usize)>,
    tasks: usize,
}

/// Orders processes by their least loaded member. The average load breaks ties, which spreads few tasks over all
/// processes instead of over the threads of one.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    least_load: usize,
    average_load: usize,
    least_loaded_member: usize,
}

impl Process {
    fn rank(&self) -> Rank {
        let (least_load, least_loaded_member) = *self.members.first().expect("a process has a member");
        Rank { least_load, average_load: self.tasks * AVERAGE_SCALE / self.members.len(), least_loaded_member }
    }
}

/// Members and processes are identified by their positions.
pub(super) struct Loads {
    by_member: Vec<usize>,
    process_of: Vec<usize>,
    processes: Vec<Process>,
    /// The rank of each process.
    ranks: BTreeSet<Rank>,
}

impl Loads {
    /// Takes the process ID of each member.
    pub(super) fn new<'a>(process_ids: impl Iterator<Item = &'a str>) -> Self {
        let mut positions: BTreeMap<&str, usize> = BTreeMap::new();
        let mut process_of = Vec::new();
        let mut processes: Vec<Process> = Vec::new();
        for (member, process_id) in process_ids.enumerate() {
            let process = *positions.entry(process_id).or_insert(processes.len());
            processes.resize_with(positions.len(), Process::default);
            processes[process].members.insert((0, member));
            process_of.push(process);
        }
        let ranks = processes.iter().map(Process::rank).collect();
        Self { by_member: vec![0; process_of.len()], process_of, processes, ranks }
    }

    pub(super) fn of(&self, member: usize) -> usize {
        self.by_member[member]
    }

    pub(super) fn set(&mut self, member: usize, load: usize) {
        let previous = std::mem::replace(&mut self.by_member[member], load);
        let process = &mut self.processes[self.process_of[member]];
        self.ranks.remove(&process.rank());
        process.members.remove(&(previous, member));
        process.members.insert((load, member));
        process.tasks = process.tasks + load - previous;
        self.ranks.insert(process.rank());
    }

    pub(super) fn shares_process(&self, member: usize, others: &[usize]) -> bool {
        others.iter().any(|other| self.process_of[*other] == self.process_of[member])
    }

    /// Returns the least loaded member that shares its process with none of `holders`.
    pub(super) fn least_loaded(&self, holders: &[usize]) -> Option<usize> {
        self.ranks.iter().map(|rank| rank.least_loaded_member).find(|member| !self.shares_process(*member, holders))
    }
}
