//! The chaos tool's commands. Only long tests start real daemons here.

mod answers;
mod output;
mod rehearsal;
mod replay;
