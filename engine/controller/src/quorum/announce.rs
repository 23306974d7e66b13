//! Founds a quorum, or announces this node to the leader of an existing one.
//!
//! Any controller responds to an announcement with its cluster ID and the addresses that it knows, so one reachable
//! controller is enough to find the leader. The leader also records the announcement, and `changes` acts on it.
//!
//! A node announces itself only while it needs something from the leader.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;

use bytes::Bytes;
use sakia_io::sync::select::either;
use sakia_io::{fs, now, sleep};
use sakia_protocol::ids::BrokerId;
use serde::{Deserialize, Serialize};
use tracing::{debug, error, info, warn};

use super::member::{Endpoint, Member, Members};
use super::plan::Applicant;
use super::voters::{decode, encode};
use crate::controller::Controller;
use crate::limits::{
    ANNOUNCE_INTERVAL, ANNOUNCE_TIMEOUT, LEADER_SEARCH_WARNING_DELAY, QUORUM_MEMBERS_MAX, TEXT_BYTES_MAX,
};
use crate::node_types::FoundingCheck;
use crate::peers::{PeerDecodeError, PeerMessage};
use crate::raft_types::raft_id;
use crate::restored_image::LogOrigin;

/// An empty file next to the metadata log. It records that a cluster existed while this log was empty, because the
/// nodes that showed this may be down at the next start.
const CLUSTER_EXISTS_FILE: &str = "cluster-exists";

/// A controller's description of itself. The field names are part of the wire format, as are those of the response.
#[derive(Serialize, Deserialize)]
struct Announcement {
    node: i32,
    /// The sender's cluster ID, or empty if it has none yet.
    cluster: String,
    /// `None` if the sender has no cluster ID.
    origin: Option<LogOrigin>,
    /// The highest format level that the sender supports.
    max_level: i16,
    member: Member,
    wants_vote: bool,
}

#[derive(Serialize, Deserialize)]
struct AnnouncementResponse {
    cluster: String,
    /// Whether a leader has ever appended to the responder's log, or the responder has other evidence of a cluster.
    /// After a restart, the responder may not know its cluster ID until a quorum has formed.
    knows_of_cluster: bool,
    /// The endpoints of the voters, starting with the leader's if it is known.
    voters: Vec<Endpoint>,
    /// `None` unless the responder is the active controller.
    status: Option<MemberStatus>,
}

/// What the announcing node is to the quorum.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum MemberStatus {
    Voter,
    Observer,
    /// A voter has the same node ID and another storage ID, usually because the node has lost its disk.
    Displaced,
    Rejected(String),
}

struct Announcer {
    wants_vote: bool,
    /// The voters in the last response, which may be more recent than this node's log.
    reported_voters: Vec<Endpoint>,
    /// The controllers that have reported an empty log. There is at most one per configured address.
    empty_logs: BTreeSet<Endpoint>,
    logged_status: Option<MemberStatus>,
    logged_foreign_cluster: bool,
}

impl Controller {
    /// Returns the entry that this node should have in the membership.
    pub(super) fn own_member(&self) -> Member {
        let config = &self.0.config;
        Member::new(self.0.voters.directories.own(), config.directory_id, config.endpoint.clone())
    }

    /// Founds a quorum if this node is meant to, and then keeps the leader informed about this node.
    pub(crate) async fn run_announcement_loop(self, founding_check: FoundingCheck) {
        let mut announcer = Announcer {
            wants_vote: self.0.config.auto_join,
            reported_voters: Vec::new(),
            empty_logs: BTreeSet::new(),
            logged_status: None,
            logged_foreign_cluster: false,
        };
        if self.0.voters.is_founding() {
            self.found_quorum(&mut announcer, founding_check).await;
        }
        // The setting is no evidence, because the option for the first start may have been forgotten.
        if self.0.config.founding_enabled
            && self.0.voters.knows_of_cluster()
            && let Err(error) = fs::replace_file(&self.0.config.dir.join(CLUSTER_EXISTS_FILE), Vec::new()).await
        {
            warn!(%error, "failed to record that a cluster exists; after a restart, this node may found another one");
        }
        let mut warn_at = Some(now() + LEADER_SEARCH_WARNING_DELAY);
        loop {
            if self.0.raft.is_leader() {
                announcer.wants_vote = false;
                warn_at = None;
            } else if announcer.wants_vote || !self.0.voters.has_leader_contact() || !self.is_recorded() {
                match self.announce(&mut announcer).await {
                    Some(status) => {
                        warn_at = None;
                        self.on_status(&mut announcer, status);
                    }
                    None if self.leader().is_none() && warn_at.take_if(|at| *at <= now()).is_some() => warn!(
                        "found no active controller; still trying. If an earlier message says why this node founds no \
                         cluster, follow its advice. Otherwise, check controller.quorum.bootstrap.servers. A new \
                         cluster needs `sakia server --new-cluster`, and its first controllers in \
                         controller.quorum.voters, even if there is only one"
                    ),
                    None => {}
                }
            }
            sleep(ANNOUNCE_INTERVAL).await;
        }
    }

    /// Prevents this node from founding a quorum, because `evidence` shows that its cluster exists already.
    pub(crate) fn forbid_founding(&self, evidence: &str) {
        if self.0.voters.is_founding() {
            self.0.voters.forbid_founding();
            warn!(
                "the metadata log is empty, but {evidence}; waiting for its other controllers instead of founding a \
                 second cluster. If there are none, mount the volume of metadata.log.dir and restart this node. If \
                 all disks are lost, run `sakia cluster restore`; see docs/operations/restore.md"
            );
        }
    }

    /// Prevents this node from founding a quorum if its config or an earlier process says that its cluster exists.
    pub(crate) async fn load_cluster_evidence(&self) -> io::Result<()> {
        if fs::exists(&self.0.config.dir.join(CLUSTER_EXISTS_FILE)).await? {
            self.forbid_founding("an earlier start of this node has found that its cluster exists");
        }
        if !self.0.config.founding_enabled && self.0.voters.is_founding() {
            self.0.voters.forbid_founding();
            warn!(
                dir = %self.0.config.dir.display(),
                "the metadata log is empty, and controller.quorum.founding.enable is false; waiting for its other \
                 controllers instead of founding a second cluster. If this is the first start of a new cluster, start \
                 every initial controller once with `sakia server --new-cluster`, or with the variable \
                 SAKIA_CONTROLLER_QUORUM_FOUNDING_ENABLE=true. If a volume is not mounted, mount it and restart this \
                 node. If all disks are lost, run `sakia cluster restore`; see docs/operations/restore.md"
            );
        }
        Ok(())
    }

    /// Initializes an empty log with the initial voters, unless a cluster turns out to exist already.
    async fn found_quorum(&self, announcer: &mut Announcer, check: FoundingCheck) {
        let config = &self.0.config;
        let voters = &self.0.voters;
        let decide = async {
            self.wait_for_empty_voters(announcer).await;
            // The result is not recorded, because a corrected URL must be enough to let the next start found a cluster.
            if let Err(reason) = check.await {
                error!("the metadata log is empty, but this node founds no cluster: {reason}");
                voters.end_founding();
            }
        };
        either(decide, voters.wait_until_founded()).await;
        if let Some(cluster_id) = voters.reported_cluster_id() {
            info!(cluster_id, "the metadata log is empty; joining the existing cluster");
        } else if voters.is_founding() {
            let members: BTreeMap<_, _> =
                config.initial_voters.keys().map(|id| (raft_id(*id), Member::default())).collect();
            info!(voters = ?members.keys(), "the metadata log is empty; founding a new controller quorum");
            if let Err(error) = self.0.raft.initialize(members).await {
                warn!(%error, "failed to initialize the controller quorum");
            }
            self.update_candidacy().await;
        }
        voters.end_founding();
    }

    /// Waits until every other initial voter has reported an empty log. A majority would not do, because any voter that
    /// cannot be reached may have the only surviving log of a cluster.
    async fn wait_for_empty_voters(&self, announcer: &mut Announcer) {
        let config = &self.0.config;
        // If a cluster counts on this node, its controllers and brokers make contact meanwhile.
        sleep(config.founding_delay).await;
        let mut warn_at = Some(now() + LEADER_SEARCH_WARNING_DELAY);
        loop {
            self.announce(announcer).await;
            let others = config.initial_voters.iter().filter(|(id, _)| **id != config.node_id);
            let pending = others.filter(|(_, endpoint)| !announcer.empty_logs.contains(endpoint));
            let pending: Vec<i32> = pending.map(|(id, _)| id.get()).collect();
            if pending.is_empty() {
                return;
            }
            if warn_at.take_if(|at| *at <= now()).is_some() {
                warn!(
                    voters = ?pending,
                    "the metadata log is empty, and a new cluster is founded only when all initial voters have \
                     reported an empty log; start these voters, or check their addresses and their warnings"
                );
            }
            sleep(ANNOUNCE_INTERVAL).await;
        }
    }

    /// Returns whether the latest membership has this node's current entry.
    fn is_recorded(&self) -> bool {
        self.0.voters.membership().get_node(&raft_id(self.0.config.node_id)) == Some(&self.own_member())
    }

    /// Sends an announcement to one controller after another, until the leader responds or none is left.
    async fn announce(&self, announcer: &mut Announcer) -> Option<MemberStatus> {
        let config = &self.0.config;
        let voters = &self.0.voters;
        let cluster = self.image().cluster_id.clone();
        let request = encode(&Announcement {
            node: config.node_id.get(),
            cluster: cluster.clone(),
            origin: (!cluster.is_empty()).then(|| LogOrigin::of(&self.image())),
            max_level: config.format_levels.max,
            member: self.own_member(),
            wants_vote: announcer.wants_vote,
        });
        let configured = config.initial_voters.values().chain(&config.bootstrap_servers).cloned();
        let known = voters.leader_endpoint().into_iter().chain(announcer.reported_voters.clone());
        let mut queue: VecDeque<Endpoint> = known.chain(self.voter_endpoints()).chain(configured).collect();
        let mut tried = BTreeSet::from([config.endpoint.clone()]);
        while let Some(endpoint) = queue.pop_front()
            && tried.len() <= 2 * QUORUM_MEMBERS_MAX
        {
            if !tried.insert(endpoint.clone()) {
                continue;
            }
            let sent = voters.peers.send(&endpoint, PeerMessage::Announce, request.clone(), ANNOUNCE_TIMEOUT).await;
            let Some(response) = sent.ok().and_then(|bytes| decode::<AnnouncementResponse>(&bytes).ok()) else {
                debug!(%endpoint, "a controller did not respond to an announcement");
                continue;
            };
            if response.cluster.is_empty() {
                if response.knows_of_cluster {
                    announcer.empty_logs.remove(&endpoint);
                } else if voters.is_founding() {
                    announcer.empty_logs.insert(endpoint);
                }
                continue;
            }
            if !cluster.is_empty() && response.cluster != cluster {
                if !std::mem::replace(&mut announcer.logged_foreign_cluster, true) {
                    warn!(%endpoint, cluster_id = response.cluster, "ignoring a controller of another cluster");
                }
                continue;
            }
            voters.on_cluster_reported(&response.cluster);
            response.voters.iter().rev().for_each(|voter| queue.push_front(voter.clone()));
            announcer.reported_voters = response.voters;
            if response.status.is_some() {
                return response.status;
            }
        }
        None
    }

    fn on_status(&self, announcer: &mut Announcer, status: MemberStatus) {
        match status {
            // A voter that an operator removes later stays an observer until it restarts.
            MemberStatus::Voter => announcer.wants_vote = false,
            MemberStatus::Displaced => announcer.wants_vote |= self.0.config.is_static_voter,
            MemberStatus::Observer | MemberStatus::Rejected(_) => {}
        }
        if announcer.logged_status.replace(status.clone()).as_ref() == Some(&status) {
            return;
        }
        let node = self.0.config.node_id;
        let directory_id = self.0.config.directory_id;
        match status {
            MemberStatus::Voter => info!(%node, %directory_id, "this controller is a voter"),
            MemberStatus::Observer if announcer.wants_vote => {
                info!(%node, %directory_id, "this controller becomes a voter once it has caught up");
            }
            MemberStatus::Observer => info!(
                %node, %directory_id,
                "this controller is an observer; `sakia cluster quorum add` makes it a voter"
            ),
            MemberStatus::Displaced if announcer.wants_vote => warn!(
                %node, %directory_id,
                "a voter has this node.id and another metadata log; replacing it once it is unreachable"
            ),
            MemberStatus::Displaced => warn!(
                %node, %directory_id,
                "a voter has this node.id and another metadata log. If its disk was lost, run `sakia cluster quorum \
                 remove` and then `sakia cluster quorum add`"
            ),
            MemberStatus::Rejected(reason) => warn!(%node, "cannot join the controller quorum: {reason}"),
        }
    }

    /// Returns the endpoints of the voters, starting with the leader's.
    fn voter_endpoints(&self) -> Vec<Endpoint> {
        let leader = self.leader();
        let mut voters = Vec::from_iter(self.members().voters);
        voters.sort_by_key(|id| Some(*id) != leader);
        voters.into_iter().filter_map(|id| self.0.voters.endpoint(id)).collect()
    }

    pub(super) fn handle_announcement(&self, body: &[u8]) -> Result<Bytes, PeerDecodeError> {
        let request: Announcement = decode(body)?;
        let cluster = self.image().cluster_id.clone();
        let is_own_cluster = request.cluster.is_empty() || request.cluster == cluster;
        let status = if is_own_cluster { self.accept(request) } else { None };
        // The entry at index 0 only lists the initial voters.
        let has_entries = self.last_index(self.0.config.node_id).is_some_and(|index| index.get() > 0);
        let knows_of_cluster = has_entries || self.0.voters.knows_of_cluster();
        Ok(encode(&AnnouncementResponse { cluster, knows_of_cluster, voters: self.voter_endpoints(), status }))
    }

    fn accept(&self, request: Announcement) -> Option<MemberStatus> {
        let Announcement { node, origin, max_level, member, wants_vote, .. } = request;
        if let Err(mismatch) = LogOrigin::check(&self.image(), origin.as_ref()) {
            return Some(MemberStatus::Rejected(mismatch.to_string()));
        }
        let is_valid = |endpoint: &Endpoint| endpoint.host.len() + endpoint.listener.len() <= TEXT_BYTES_MAX;
        if member.storage.is_none() || !member.endpoint.as_ref().is_some_and(is_valid) {
            return None;
        }
        let id = BrokerId::from_wire(node)?;
        let Members { voters, all } = self.members();
        let status = match all.get(&id) {
            Some(_) if !voters.contains(&id) => MemberStatus::Observer,
            Some(voter) if voter.storage.is_none() || voter.storage == member.storage => MemberStatus::Voter,
            Some(_) => MemberStatus::Displaced,
            None => MemberStatus::Observer,
        };
        self.check_may_change_membership().ok()?;
        let level = self.image().format_level();
        if max_level < level {
            let reason = format!("the cluster uses sakia.version={level}; upgrade this controller");
            return Some(MemberStatus::Rejected(reason));
        }
        if !all.contains_key(&id) && all.len() >= QUORUM_MEMBERS_MAX {
            return Some(MemberStatus::Rejected(format!("the quorum already has {QUORUM_MEMBERS_MAX} members")));
        }
        let wants_vote = wants_vote && status != MemberStatus::Voter;
        self.0.applicants.borrow_mut().insert(id, Applicant { member, wants_vote });
        Some(status)
    }
}
