-- The types and tables of version 1. In all files, the client replaces the schema's name with the one in the URL.

-- ---- Requests. They arrive as JSON, and fields that the JSON lacks are null. messages.py makes them.

-- Ranges are [key, range_end). Without range_end, they have one key. Ids of leases are unsigned numbers in an int8.
create type raftstate.operation as (
    kind text, key bytea, range_end bytea, value bytea, lease int8, ttl_ms int8, revision int8, prev_kv bool,
    row_limit int8, sort_by text, descending bool, keys_only bool, count_only bool, skip_count bool,
    keep_other_history bool
);
create type raftstate.compare as (key bytea, range_end bytea, target text, result text, number int8, value bytea);

-- Every command is a transaction. `needs`: the keys that its puts need. `is_clear`: it has a put that an encrypted
-- store refuses. `wrapped_keys`: the rows of encryption keys that it may write. `refusal`: don't run it; see `refuse`.
create type raftstate.command as (
    serial int8, compares raftstate.compare[], success raftstate.operation[], failure raftstate.operation[],
    needs bytea[], is_clear bool, wrapped_keys bytea[], refusal text
);

-- The highest revision that a client has been shown, and the epoch in which that happened.
create type raftstate.seen as (epoch int8, revision int8);
create type raftstate.lease_query as (id int8, with_keys bool, above int8, row_limit int8);
create type raftstate.write_request as (
    seen raftstate.seen, session int8, floor int8, given_up int8[], commands raftstate.command[],
    leases raftstate.lease_query
);
create type raftstate.read_request as (seen raftstate.seen, reads raftstate.operation[]);

-- `bounds`: the starts and ends of disjoint ranges, in order. `since`: the first id to look at; null: none.
create type raftstate.watch_request as (seen raftstate.seen, since int8, bounds bytea[], prev_kv bool);

-- ---- Replies. They leave as JSON, and name pairs by their ids in `log`. The pairs follow in a string of bytes.

-- `revision`: the newest one that may be shown; 0: a write must confirm the state first. `last`: the newest one in the
-- tables. `lease_due_ms`: the time until the next lease ends, or must be cut.
-- `is_restarted`: a new epoch must begin.
-- `needed`: a read that begins now must wait until `revision` is at least this; see the table `unconfirmed`.
create type raftstate.head as (
    store int8, epoch int8, revision int8, last int8, compacted int8, swept int8, lease_due_ms int8,
    is_restarted bool, is_sweep_due bool, needed int8
);

-- `place`: the operation's position in its branch, from 0. `count`: of keys; for a lease, its time to live.
create type raftstate.result as (place int, count int8, more bool, ids int8[], lease int8, refusal text);

-- `subject`: the lease or the revision that a refusal is about. `compacted`: for the refusal of a revision.
-- Puts without `prev_kv` have no result.
create type raftstate.answer as (
    serial int8, revision int8, refusal text, subject int8, compacted int8, succeeded bool, results raftstate.result[]
);
create type raftstate.lease_status as (id int8, ttl_ms int8, remaining_ms int8, key_count int8, hex_keys text[]);
create type raftstate.write_reply as (head raftstate.head, answers raftstate.answer[], leases raftstate.lease_status[]);
create type raftstate.read_reply as (head raftstate.head, results raftstate.result[]);

-- `next`: the first id that was not looked at.
create type raftstate.watch_reply as (head raftstate.head, next int8, ids int8[]);

-- ---- Tables

create function raftstate.random_id() returns int8 language sql volatile as $$
    select uuid_hash_extended(gen_random_uuid(), 0) & 9223372036854775807 | 1
$$;

-- One row.
create table raftstate.meta (
    store int8 primary key default raftstate.random_id(),
    -- Clients must know at least this version of the schema. `store_version()` returns the installed one.
    version int not null default 0,
    -- How long history is kept. Operators may change this.
    retention interval not null default '1 hour',
    -- Any role can listen to a channel whose name it knows, and notifications have the beginnings of keys.
    channel text not null default 'raftstate_' || replace(gen_random_uuid()::text, '-', ''),
    epoch int8 not null default raftstate.random_id(),
    -- `server_signature()` when the epoch began.
    signature text not null default '',
    -- Revisions below `compacted` can't be read. Those below `swept` are also deleted.
    compacted int8 not null default 0,
    swept int8 not null default 0,
    swept_at timestamptz not null default now(),
    -- The revision of the last erase.
    erased int8 not null default 0
) with (fillfactor = 10);
insert into raftstate.meta default values;

-- An epoch ends with every restart, promotion or restore, because any of them may have lost commits.
create table raftstate.past_epochs (epoch int8 primary key, last int8 not null);

-- Every change. `id` is revision << 24 | position. `prev` is the id of the put that it replaces, or 0. A deletion has
-- version 0. An erased put has no value. A revision that changes nothing has one row with an empty key.
create table raftstate.log (
    id int8 primary key, prev int8 not null, created int8 not null, version int8 not null, lease int8 not null,
    at timestamptz not null, key bytea not null, value bytea
) with (toast_tuple_target = 8160, autovacuum_vacuum_scale_factor = 0.05);
-- Compression would run while all other writers wait, and most large values are compressed or encrypted already.
alter table raftstate.log alter column value set storage external;
create index on raftstate.log (key, id);
insert into raftstate.log values (1::int8 << 24, 0, 0, 0, 0, now(), '', '');

-- The keys that exist, each with its last change.
create table raftstate.keys (
    id int8 not null, prev int8 not null, created int8 not null, version int8 not null, lease int8 not null,
    key bytea primary key
) with (fillfactor = 70, autovacuum_vacuum_scale_factor = 0.02);
create index on raftstate.keys (lease) where lease <> 0;

-- The highest number here is the newest revision that the disk and the synchronous standbys have confirmed. The table
-- is unlogged on purpose: a crash or a promotion empties it, and then nothing is shown until it is confirmed again.
create unlogged table raftstate.confirmed (revision int8 not null);
create index on raftstate.confirmed (revision);

-- The revisions that applications have committed. Such a commit may have returned, so the next read must show it. But
-- its wait for the standbys may also have been cancelled, so that read must confirm it first.
create unlogged table raftstate.unconfirmed (revision int8 not null);
create index on raftstate.unconfirmed (revision);

-- A commit waits for the disk only if it has written to the WAL. Setting this sequence does so, and leaves no dead row.
create sequence raftstate.flush;

-- `attached` is at least the number of the lease's keys.
create table raftstate.leases (
    id int8 primary key, ttl_ms int8 not null, due timestamptz not null, attached int8 not null default 0
) with (fillfactor = 30);
create index on raftstate.leases (due);

-- A client's answers from `floor` on, so that a write that is sent again does not run again. `top`: the highest serial
-- that has run.
create table raftstate.sessions (
    id int8 primary key, floor int8 not null default 0, top int8 not null default 0,
    used_at timestamptz not null default now(), given_up int8[] not null default '{}',
    answers raftstate.answer[] not null default '{}'
) with (fillfactor = 10, toast_tuple_target = 8160);
alter table raftstate.sessions alter column answers set storage external;

-- Commands that wait for the commit of an application's transaction. No row outlives that transaction.
create unlogged table raftstate.pending (
    transaction_id xid8 not null default pg_current_xact_id(), place int not null, is_due bool not null default false,
    request jsonb not null, primary key (transaction_id, place)
);
