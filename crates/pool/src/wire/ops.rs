//! How an [`Op`] is encoded in the Raft log, and the *feature level* of each encoding. That is a version
//! number which all daemons in the cluster must support before the encoding may be used.
//!
//! A released variant cannot gain a field, so an operation that has grown has several variants here.

use crate::demand_mix::DemandMix;
use crate::entry::{
    Ack, AckKept, AddRegion, AdvanceReport, ChangeNote, ClockReport, ConfirmErasures, Counted,
    DescribeDataset, Erase, EstimateReport, FollowGateway, GapReport, GiveBack, GiveBackScope, Join,
    LEVEL_BUCKET_TURNS, LEVEL_EXACT_SINGLE_REGION, LEVEL_FAIR_SHARING, LEVEL_LIVENESS_LEASES,
    LEVEL_ON_PARTITION, LEVEL_OPEN_ESTIMATES, LEVEL_REQUEST_INCARNATIONS, LEVEL_SAFE_DEFAULTS,
    LEVEL_SCHEDULED_CHANGES, LEVEL_SLIDING_LEASES, LEVEL_SUBSCRIPTIONS, LEVEL_USAGE_GAP_REPORTS,
    LEVEL_USAGE_RECONCILIATION, LeaseRequest, LeaseRetention, LegacyOp, LendReserve, NameDataset,
    OfferDataset, Op, OpenWindow, RateRequest, Reconcile, Recounted, RemoveRegion, RenewLiveness,
    ResetBucket, ResetNote, Resize, Restart, SetBack, SetBucket, SetCustomers, SetPolicies, SlotRequest,
    TakeOver, TakeReset, TokenLeaseOptions, TopUp, TopUpKind, TurnBooking, UsageReport, UsageReportOrigin,
    WindowLeaseRequest,
};
use crate::legacy::declared::METERS;
use crate::levels::feature_level_of_policies;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{CustomerId, Scheduled};
use quorate_quota::pauses::Pause;
use quorate_quota::policy::{Policy, RegionName};
use quorate_quota::usage::UsageLabel;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::borrow::Cow::{self, Borrowed};
use std::collections::BTreeMap;

/// An operation as it is encoded in the Raft log. Variants and fields are encoded by position, so only append
/// variants.
#[derive(Serialize, Deserialize)]
enum WireOp<'a> {
    Found(Cow<'a, [RegionName]>, Cow<'a, [Policy]>),
    RequestLease(Cow<'a, LeaseRequest>),
    Join(Join),
    SetPolicies(Cow<'a, SetPolicies>),
    Ack(Ack),
    AddRegion(Cow<'a, AddRegion>),
    RemoveRegion(RemoveRegion),
    ResetBucket(Cow<'a, ResetBucket>),
    TakeReset(TakeReset),
    RequestWindowLease(Cow<'a, WindowLeaseRequest>),
    ReportClock(ClockReport),
    RaiseFeatureLevel(u32),
    /// Founds a cluster. Has the names of all its members, the witnesses among them, and the policies.
    FoundWithWitnesses(Cow<'a, [RegionName]>, Cow<'a, [RegionName]>, Cow<'a, [Policy]>),
    AddWitness(Cow<'a, AddRegion>),
    LendReserve(Cow<'a, LendReserve>),
    NameDataset(NameDataset),
    RequestAllotment(Cow<'a, WindowLeaseRequest>),
    SetBucket(Cow<'a, SetBucket>),
    ChangePolicies(Cow<'a, SetPolicies>, Cow<'a, ChangeNote>),
    NoteReset(Cow<'a, ResetNote>),
    FollowGateway(Cow<'a, FollowGateway>),
    Compressed(Cow<'a, [u8]>),
    RenewLiveness(RenewLiveness),
    RequestRate(Cow<'a, RateRequest>),
    OpenWindow(OpenWindow),
    AckAt(Ack, Micros),
    SetCustomers(Cow<'a, SetCustomers>),
    TopUp(Cow<'a, TopUp>),
    ReportUsage(Cow<'a, UsageReport>),
    Resize(Cow<'a, [Resize]>),
    DescribeDataset(DescribeDataset),
    OfferDataset(OfferDataset),
    TakeOver(TakeOver),
    GiveBack(Cow<'a, GiveBack>),
    Recounted(Recounted),
    RequestKept(Cow<'a, RateRequest>, LeaseRetention),
    NoteOrder(Cow<'a, ResetNote>),
    TakeBack(Cow<'a, TopUp>),
    Restart(Cow<'a, Restart>),
    RequestSlots(Cow<'a, SlotRequest>),
    RequestTurn(Cow<'a, RateRequest>, LeaseRetention, TurnBooking),
    AckKept(AckKept),
    RequestTokens(Cow<'a, RateRequest>, TokenLeaseOptions),
    ReportFormerUsage(Cow<'a, UsageReport>, u64),
    ReportGap(Cow<'a, UsageReport>),
    NameDatasetAfterStop(NameDataset, u64),
    ReportGaps(Cow<'a, GapReport>),
    EndGaps(Cow<'a, RegionName>),
    ReportSteadyClock(ClockReport, u64),
    SetBack(Cow<'a, SetBack>),
    LimitUsage(u32),
    ReportAdvances(Cow<'a, AdvanceReport>),
    Reconcile(Cow<'a, Reconcile>),
    GiveBackCounted(Cow<'a, GiveBack>),
    RequestShare(Cow<'a, RateRequest>, TokenLeaseOptions, Cow<'a, DemandMix>),
    Pause(Cow<'a, [(BucketId, Pause)]>),
    /// The top-up, when it expires, and whether it is taken back.
    DatedTopUp(Cow<'a, TopUp>, Micros, bool),
    Counted(Counted),
    Erase(Cow<'a, Erase>),
    ConfirmErasures(ConfirmErasures),
    AddUsageRow(Cow<'a, UsageLabel>),
    ReportEstimates(Cow<'a, EstimateReport>),
    ScheduleCustomers(Cow<'a, SetCustomers>, Cow<'a, BTreeMap<CustomerId, Scheduled>>),
    MakeDueChanges,
}

impl Serialize for Op {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        WireOp::from(self).serialize(output)
    }
}

impl<'de> Deserialize<'de> for Op {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        WireOp::deserialize(input).map(Self::from)
    }
}

impl<'a> From<&'a Op> for WireOp<'a> {
    fn from(op: &'a Op) -> Self {
        match op {
            Op::Found { regions, witnesses, policies } if witnesses.is_empty() => {
                Self::Found(Borrowed(regions), Borrowed(policies))
            }
            Op::Found { regions, witnesses, policies } => {
                Self::FoundWithWitnesses(Borrowed(regions), Borrowed(witnesses), Borrowed(policies))
            }
            Op::RequestTokens { request, terms, mix: None } => {
                Self::RequestTokens(Borrowed(request), **terms)
            }
            Op::RequestTokens { request, terms, mix: Some(mix) } => {
                Self::RequestShare(Borrowed(request), **terms, Borrowed(mix))
            }
            Op::Ack { ack, reached: None } => Self::Ack(*ack),
            Op::Ack { ack, reached: Some(reached) } => Self::AckAt(*ack, *reached),
            Op::NameDataset { name, stopped_in: None } => Self::NameDataset(*name),
            Op::NameDataset { name, stopped_in: Some(epoch) } => Self::NameDatasetAfterStop(*name, *epoch),
            Op::ReportClock { report, set_backs: None } => Self::ReportClock(*report),
            Op::ReportClock { report, set_backs: Some(count) } => Self::ReportSteadyClock(*report, *count),
            Op::SetCustomers { set, scheduled } if scheduled.is_empty() => Self::SetCustomers(Borrowed(set)),
            Op::SetCustomers { set, scheduled } => {
                Self::ScheduleCustomers(Borrowed(set), Borrowed(scheduled))
            }
            Op::TopUp { top_up, kind: TopUpKind::Add, expires: None } => Self::TopUp(Borrowed(top_up)),
            Op::TopUp { top_up, kind: TopUpKind::TakeBack, expires: None } => {
                Self::TakeBack(Borrowed(top_up))
            }
            Op::TopUp { top_up, kind, expires: Some(expires) } => {
                Self::DatedTopUp(Borrowed(top_up), *expires, *kind == TopUpKind::TakeBack)
            }
            Op::ReportUsage(report, UsageReportOrigin::Store) => Self::ReportUsage(Borrowed(report)),
            Op::ReportUsage(report, UsageReportOrigin::StoreWithGap) => Self::ReportGap(Borrowed(report)),
            Op::ReportUsage(report, UsageReportOrigin::LostDataset(id)) => {
                Self::ReportFormerUsage(Borrowed(report), *id)
            }
            Op::GiveBack(op, GiveBackScope::All) => Self::GiveBack(Borrowed(op)),
            Op::GiveBack(op, GiveBackScope::Counted) => Self::GiveBackCounted(Borrowed(op)),
            Op::Legacy(op) => Self::from(op),
            Op::RequestLease(op) => Self::RequestLease(Borrowed(op)),
            Op::Join(op) => Self::Join(*op),
            Op::AddRegion(op) => Self::AddRegion(Borrowed(op)),
            Op::RemoveRegion(op) => Self::RemoveRegion(*op),
            Op::TakeReset(op) => Self::TakeReset(*op),
            Op::RaiseFeatureLevel(op) => Self::RaiseFeatureLevel(*op),
            Op::AddWitness(op) => Self::AddWitness(Borrowed(op)),
            Op::RequestAllotment(op) => Self::RequestAllotment(Borrowed(op)),
            Op::SetBucket(op) => Self::SetBucket(Borrowed(op)),
            Op::ChangePolicies(set, note) => Self::ChangePolicies(Borrowed(set), Borrowed(note)),
            Op::NoteReset(op) => Self::NoteReset(Borrowed(op)),
            Op::FollowGateway(op) => Self::FollowGateway(Borrowed(op)),
            Op::Compressed(op) => Self::Compressed(Borrowed(op)),
            Op::RenewLiveness(op) => Self::RenewLiveness(*op),
            Op::OpenWindow(op) => Self::OpenWindow(*op),
            Op::Resize(op) => Self::Resize(Borrowed(op)),
            Op::DescribeDataset(op) => Self::DescribeDataset(*op),
            Op::OfferDataset(op) => Self::OfferDataset(*op),
            Op::TakeOver(op) => Self::TakeOver(*op),
            Op::Recounted(op) => Self::Recounted(*op),
            Op::NoteOrder(op) => Self::NoteOrder(Borrowed(op)),
            Op::Restart(op) => Self::Restart(Borrowed(op)),
            Op::RequestSlots(op) => Self::RequestSlots(Borrowed(op)),
            Op::AckKept(op) => Self::AckKept(*op),
            Op::ReportGaps(op) => Self::ReportGaps(Borrowed(op)),
            Op::EndGaps(op) => Self::EndGaps(Borrowed(op)),
            Op::SetBack(op) => Self::SetBack(Borrowed(op)),
            Op::LimitUsage(op) => Self::LimitUsage(*op),
            Op::ReportAdvances(op) => Self::ReportAdvances(Borrowed(op)),
            Op::Reconcile(op) => Self::Reconcile(Borrowed(op)),
            Op::Pause(op) => Self::Pause(Borrowed(op)),
            Op::Counted(op) => Self::Counted(*op),
            Op::Erase(op) => Self::Erase(Borrowed(op)),
            Op::ConfirmErasures(op) => Self::ConfirmErasures(*op),
            Op::AddUsageRow(op) => Self::AddUsageRow(Borrowed(op)),
            Op::ReportEstimates(op) => Self::ReportEstimates(Borrowed(op)),
            Op::MakeDueChanges => Self::MakeDueChanges,
        }
    }
}

impl<'a> From<&'a LegacyOp> for WireOp<'a> {
    fn from(op: &'a LegacyOp) -> Self {
        match op {
            LegacyOp::SetPolicies(op) => Self::SetPolicies(Borrowed(op)),
            LegacyOp::ResetBucket(op) => Self::ResetBucket(Borrowed(op)),
            LegacyOp::RequestWindowLease(op) => Self::RequestWindowLease(Borrowed(op)),
            LegacyOp::LendReserve(op) => Self::LendReserve(Borrowed(op)),
            LegacyOp::RequestTokens(request, terms) => match terms.as_deref() {
                None => Self::RequestRate(Borrowed(request)),
                Some(&(keeping, None)) => Self::RequestKept(Borrowed(request), keeping),
                Some(&(keeping, Some(booking))) => Self::RequestTurn(Borrowed(request), keeping, booking),
            },
        }
    }
}

impl From<WireOp<'_>> for Op {
    fn from(op: WireOp<'_>) -> Self {
        match op {
            WireOp::Found(regions, policies) => Self::Found {
                regions: regions.into_owned(),
                witnesses: Vec::new(),
                policies: policies.into_owned(),
            },
            WireOp::FoundWithWitnesses(regions, witnesses, policies) => Self::Found {
                regions: regions.into_owned(),
                witnesses: witnesses.into_owned(),
                policies: policies.into_owned(),
            },
            WireOp::RequestTokens(request, terms) => {
                Self::RequestTokens { request: request.into_owned(), terms: Box::new(terms), mix: None }
            }
            WireOp::RequestShare(request, terms, mix) => Self::RequestTokens {
                request: request.into_owned(),
                terms: Box::new(terms),
                mix: Some(boxed(mix)),
            },
            WireOp::Ack(ack) => Self::Ack { ack, reached: None },
            WireOp::AckAt(ack, reached) => Self::Ack { ack, reached: Some(reached) },
            WireOp::NameDataset(name) => Self::NameDataset { name, stopped_in: None },
            WireOp::NameDatasetAfterStop(name, epoch) => Self::NameDataset { name, stopped_in: Some(epoch) },
            WireOp::ReportClock(report) => Self::ReportClock { report, set_backs: None },
            WireOp::ReportSteadyClock(report, count) => Self::ReportClock { report, set_backs: Some(count) },
            WireOp::SetCustomers(set) => Self::SetCustomers { set: boxed(set), scheduled: BTreeMap::new() },
            WireOp::ScheduleCustomers(set, scheduled) => {
                Self::SetCustomers { set: boxed(set), scheduled: scheduled.into_owned() }
            }
            WireOp::TopUp(op) => Self::TopUp { top_up: boxed(op), kind: TopUpKind::Add, expires: None },
            WireOp::TakeBack(op) => {
                Self::TopUp { top_up: boxed(op), kind: TopUpKind::TakeBack, expires: None }
            }
            WireOp::DatedTopUp(op, expires, takes_back) => {
                let kind = if takes_back { TopUpKind::TakeBack } else { TopUpKind::Add };
                Self::TopUp { top_up: boxed(op), kind, expires: Some(expires) }
            }
            WireOp::ReportUsage(op) => Self::ReportUsage(boxed(op), UsageReportOrigin::Store),
            WireOp::ReportGap(op) => Self::ReportUsage(boxed(op), UsageReportOrigin::StoreWithGap),
            WireOp::ReportFormerUsage(op, id) => {
                Self::ReportUsage(boxed(op), UsageReportOrigin::LostDataset(id))
            }
            WireOp::GiveBack(op) => Self::GiveBack(boxed(op), GiveBackScope::All),
            WireOp::GiveBackCounted(op) => Self::GiveBack(boxed(op), GiveBackScope::Counted),
            WireOp::SetPolicies(op) => Self::Legacy(LegacyOp::SetPolicies(op.into_owned())),
            WireOp::ResetBucket(op) => Self::Legacy(LegacyOp::ResetBucket(op.into_owned())),
            WireOp::RequestWindowLease(op) => Self::Legacy(LegacyOp::RequestWindowLease(op.into_owned())),
            WireOp::LendReserve(op) => Self::Legacy(LegacyOp::LendReserve(op.into_owned())),
            WireOp::RequestRate(request) => legacy_request(request, None),
            WireOp::RequestKept(request, keeping) => legacy_request(request, Some((keeping, None))),
            WireOp::RequestTurn(request, keeping, booking) => {
                legacy_request(request, Some((keeping, Some(booking))))
            }
            WireOp::RequestLease(op) => Self::RequestLease(op.into_owned()),
            WireOp::Join(op) => Self::Join(op),
            WireOp::AddRegion(op) => Self::AddRegion(op.into_owned()),
            WireOp::RemoveRegion(op) => Self::RemoveRegion(op),
            WireOp::TakeReset(op) => Self::TakeReset(op),
            WireOp::RaiseFeatureLevel(op) => Self::RaiseFeatureLevel(op),
            WireOp::AddWitness(op) => Self::AddWitness(op.into_owned()),
            WireOp::RequestAllotment(op) => Self::RequestAllotment(op.into_owned()),
            WireOp::SetBucket(op) => Self::SetBucket(op.into_owned()),
            WireOp::ChangePolicies(set, note) => Self::ChangePolicies(set.into_owned(), boxed(note)),
            WireOp::NoteReset(op) => Self::NoteReset(boxed(op)),
            WireOp::FollowGateway(op) => Self::FollowGateway(boxed(op)),
            WireOp::Compressed(op) => Self::Compressed(op.into_owned()),
            WireOp::RenewLiveness(op) => Self::RenewLiveness(op),
            WireOp::OpenWindow(op) => Self::OpenWindow(op),
            WireOp::Resize(op) => Self::Resize(op.into_owned()),
            WireOp::DescribeDataset(op) => Self::DescribeDataset(op),
            WireOp::OfferDataset(op) => Self::OfferDataset(op),
            WireOp::TakeOver(op) => Self::TakeOver(op),
            WireOp::Recounted(op) => Self::Recounted(op),
            WireOp::NoteOrder(op) => Self::NoteOrder(boxed(op)),
            WireOp::Restart(op) => Self::Restart(boxed(op)),
            WireOp::RequestSlots(op) => Self::RequestSlots(boxed(op)),
            WireOp::AckKept(op) => Self::AckKept(op),
            WireOp::ReportGaps(op) => Self::ReportGaps(boxed(op)),
            WireOp::EndGaps(op) => Self::EndGaps(op.into_owned()),
            WireOp::SetBack(op) => Self::SetBack(boxed(op)),
            WireOp::LimitUsage(op) => Self::LimitUsage(op),
            WireOp::ReportAdvances(op) => Self::ReportAdvances(boxed(op)),
            WireOp::Reconcile(op) => Self::Reconcile(boxed(op)),
            WireOp::Pause(op) => Self::Pause(op.into_owned()),
            WireOp::Counted(op) => Self::Counted(op),
            WireOp::Erase(op) => Self::Erase(boxed(op)),
            WireOp::ConfirmErasures(op) => Self::ConfirmErasures(op),
            WireOp::AddUsageRow(op) => Self::AddUsageRow(boxed(op)),
            WireOp::ReportEstimates(op) => Self::ReportEstimates(boxed(op)),
            WireOp::MakeDueChanges => Self::MakeDueChanges,
        }
    }
}

fn boxed<T: Clone>(value: Cow<'_, T>) -> Box<T> {
    Box::new(value.into_owned())
}

fn legacy_request(request: Cow<'_, RateRequest>, terms: Option<(LeaseRetention, Option<TurnBooking>)>) -> Op {
    Op::Legacy(LegacyOp::RequestTokens(request.into_owned(), terms.map(Box::new)))
}

impl Op {
    /// The feature level of this operation's encoding. Proposers go by [`Self::level_to_propose`], which also
    /// looks at the policies in a change.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        use WireOp as W;
        match W::from(self) {
            W::Found(_, policies) => feature_level_of_policies(&policies),
            W::SetPolicies(set) => feature_level_of_policies(&set.policies),
            W::FoundWithWitnesses(_, _, policies) => feature_level_of_policies(&policies).max(2),
            W::RaiseFeatureLevel(level) => level.max(2),
            W::RequestLease(_)
            | W::Join(_)
            | W::Ack(_)
            | W::AddRegion(_)
            | W::RemoveRegion(_)
            | W::ResetBucket(_)
            | W::TakeReset(_)
            | W::RequestWindowLease(_)
            | W::ReportClock(_) => 1,
            W::AddWitness(_) => 2,
            W::LendReserve(_) => LendReserve::FEATURE_LEVEL,
            W::NameDataset(_) | W::RequestAllotment(_) | W::SetBucket(_) => NameDataset::FEATURE_LEVEL,
            W::ChangePolicies(..) | W::NoteReset(_) | W::FollowGateway(_) | W::Compressed(_) => {
                ChangeNote::FEATURE_LEVEL
            }
            W::RenewLiveness(_)
            | W::RequestRate(_)
            | W::OpenWindow(_)
            | W::AckAt(..)
            | W::DescribeDataset(_)
            | W::OfferDataset(_)
            | W::TakeOver(_)
            | W::GiveBack(_) => LEVEL_LIVENESS_LEASES,
            W::SetCustomers(_) | W::TopUp(_) | W::ReportUsage(_) | W::Resize(_) => METERS,
            W::RequestTurn(..) => LEVEL_BUCKET_TURNS,
            W::Recounted(_) | W::RequestKept(..) | W::NoteOrder(_) | W::AckKept(_) => LEVEL_ON_PARTITION,
            W::RequestSlots(_) => LEVEL_SLIDING_LEASES,
            W::TakeBack(_) | W::Restart(_) => LEVEL_SUBSCRIPTIONS,
            W::RequestTokens(..) => LEVEL_REQUEST_INCARNATIONS,
            W::ReportFormerUsage(..) | W::ReportGap(_) => LEVEL_USAGE_GAP_REPORTS,
            W::NameDatasetAfterStop(..)
            | W::ReportGaps(_)
            | W::EndGaps(_)
            | W::ReportSteadyClock(..)
            | W::SetBack(_)
            | W::LimitUsage(_) => LEVEL_EXACT_SINGLE_REGION,
            W::ReportAdvances(_)
            | W::Reconcile(_)
            | W::GiveBackCounted(_)
            | W::DatedTopUp(..)
            | W::Counted(_) => LEVEL_USAGE_RECONCILIATION,
            W::RequestShare(..) | W::Pause(_) => LEVEL_FAIR_SHARING,
            W::Erase(_) | W::ConfirmErasures(_) | W::AddUsageRow(_) => LEVEL_SAFE_DEFAULTS,
            W::ReportEstimates(_) => LEVEL_OPEN_ESTIMATES,
            W::ScheduleCustomers(..) | W::MakeDueChanges => LEVEL_SCHEDULED_CHANGES,
        }
    }

    /// Whether this operation raises the cluster to its feature level before it takes effect.
    pub(crate) fn declares_level(&self) -> bool {
        use WireOp as W;
        matches!(
            W::from(self),
            W::RenewLiveness(_)
                | W::LendReserve(_)
                | W::AckAt(..)
                | W::ReportUsage(_)
                | W::ChangePolicies(..)
                | W::FollowGateway(_)
                | W::NoteReset(_)
                | W::SetBucket(_)
                | W::SetCustomers(_)
                | W::TopUp(_)
                | W::TakeBack(_)
                | W::Restart(_)
                | W::DatedTopUp(..)
        )
    }
}
