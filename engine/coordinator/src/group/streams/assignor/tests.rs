//! Tests for the sticky assignor.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::*;
use crate::group::tests::Random;

/// A member, with the target that the last assignment gave it.
#[derive(Clone, PartialEq, Debug, Default)]
struct TestMember {
    process_id: String,
    target: TaskReplicas,
    offsets: BTreeMap<Task, i64>,
}

impl TestMember {
    fn new(process: usize) -> Self {
        Self { process_id: process.to_string(), ..Self::default() }
    }

    fn tasks(&self, role: Role) -> BTreeSet<Task> {
        self.target.iter().filter(|replica| replica.role == role).map(|replica| replica.task.clone()).collect()
    }

    fn partitions(&self, role: Role) -> Vec<i32> {
        self.tasks(role).into_iter().map(|task| task.partition).collect()
    }
}

/// Returns the tasks of subtopologies of the given sizes. Those at even positions are stateful.
fn tasks(sizes: &[usize]) -> BTreeMap<Task, TaskKind> {
    let mut tasks = BTreeMap::new();
    for (position, size) in sizes.iter().enumerate() {
        let subtopology: Arc<str> = position.to_string().into();
        let kind = [TaskKind::Stateful, TaskKind::Stateless][position % 2];
        tasks.extend((0..).take(*size).map(|partition| (Task { subtopology: subtopology.clone(), partition }, kind)));
    }
    tasks
}

fn reassign(members: &mut [TestMember], tasks: &BTreeMap<Task, TaskKind>, standbys: usize) {
    let workers =
        members.iter().map(|it| Worker { process_id: &it.process_id, previous: &it.target, offsets: &it.offsets });
    let targets = assign(&workers.collect::<Vec<_>>(), tasks.clone(), standbys);
    members.iter_mut().zip(targets).for_each(|(member, target)| member.target = target);
}

fn assert_complete_and_balanced(members: &[TestMember], tasks: &BTreeMap<Task, TaskKind>, standbys: usize) {
    let processes: BTreeSet<&String> = members.iter().map(|member| &member.process_id).collect();
    for (task, kind) in tasks {
        let in_role = |role| -> Vec<&TestMember> {
            members.iter().filter(|member| member.target.contains(&TaskReplica { role, task: task.clone() })).collect()
        };
        let active = in_role(Role::Active);
        let standby = in_role(Role::Standby);
        let expected = if *kind == TaskKind::Stateful { standbys.min(processes.len() - 1) } else { 0 };
        assert_eq!((active.len(), standby.len()), (1, expected), "{task:?}");
        let used: BTreeSet<&String> = active.iter().chain(&standby).map(|member| &member.process_id).collect();
        assert_eq!(used.len(), 1 + expected, "a process has {task:?} twice");
        for holder in standby {
            let can_take = |it: &&TestMember| it.process_id == holder.process_id || !used.contains(&it.process_id);
            assert!(members.iter().filter(can_take).all(|other| other.target.len() + 1 >= holder.target.len()));
        }
    }
    assert!(members.iter().flat_map(|member| &member.target).all(|replica| tasks.contains_key(&replica.task)));
    let share = tasks.len() / members.len();
    assert!(members.iter().all(|member| (share..=share + 1).contains(&member.tasks(Role::Active).len())));
}

#[test]
fn random_assignments_are_complete_balanced_and_sticky() {
    for seed in 0..100 {
        let mut random = Random::new(seed);
        let mut members: Vec<TestMember> = Vec::new();
        for _ in 0..6 {
            let tasks = tasks(&[1 + random.below(12), random.below(8), random.below(8)]);
            let standbys = random.below(3);
            members.retain(|_| random.below(4) > 0);
            for _ in 0..=random.below(3) {
                let mut member = TestMember::new(random.below(5));
                member.offsets = tasks.keys().filter(|_| random.below(4) == 0).cloned().zip(0..).collect();
                members.push(member);
            }
            // A member can come back in another process, which may have the same tasks.
            members[0].process_id = random.below(5).to_string();
            let before = members.clone();
            reassign(&mut members, &tasks, standbys);
            assert_complete_and_balanced(&members, &tasks, standbys);

            let share = tasks.len() / members.len();
            for (old, new) in before.iter().zip(&members) {
                let keepable = old.tasks(Role::Active).iter().filter(|task| tasks.contains_key(*task)).count();
                let kept = old.tasks(Role::Active).intersection(&new.tasks(Role::Active)).count();
                assert!(kept >= keepable.min(share), "seed {seed}");
            }
            let mut again = members.clone();
            reassign(&mut again, &tasks, standbys);
            assert_eq!(again, members, "seed {seed}: an unchanged group keeps its assignment");
        }
    }
}

#[test]
fn tasks_of_a_lost_member_become_active_where_their_standbys_are() {
    let tasks = tasks(&[3]);
    let mut members = vec![TestMember::new(0), TestMember::new(1), TestMember::new(2)];
    reassign(&mut members, &tasks, 1);
    let lost = members.remove(0).tasks(Role::Active);
    let heir = members.iter().position(|member| lost.is_subset(&member.tasks(Role::Standby))).unwrap();
    reassign(&mut members, &tasks, 1);
    assert!(lost.len() == 1 && lost.is_subset(&members[heir].tasks(Role::Active)));
}

#[test]
fn new_members_get_the_tasks_of_which_they_have_the_most_state() {
    let tasks = tasks(&[2]);
    let mut members = [TestMember::new(0), TestMember::new(1)];
    members[0].offsets = tasks.keys().cloned().zip([5, 90]).collect();
    members[1].offsets = tasks.keys().cloned().zip([70, 6]).collect();
    reassign(&mut members, &tasks, 0);
    assert_eq!(members.map(|member| member.partitions(Role::Active)), [[1], [0]]);
}

#[test]
fn few_tasks_are_spread_over_processes() {
    let mut members = [0, 0, 0, 1, 1, 1].map(TestMember::new);
    reassign(&mut members, &tasks(&[2]), 0);
    assert_eq!(members.map(|member| member.target.len()), [1, 0, 0, 1, 0, 0]);
}

#[test]
fn each_subtopology_is_spread_over_the_members() {
    let tasks = tasks(&[4, 4]);
    let mut members = vec![TestMember::new(0)];
    reassign(&mut members, &tasks, 0);
    members.push(TestMember::new(1));
    reassign(&mut members, &tasks, 0);
    assert_eq!(members[0].partitions(Role::Active), [0, 1, 0, 1]);
    assert_eq!(members[1].partitions(Role::Active), [2, 3, 2, 3]);
}
