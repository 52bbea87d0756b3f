-- What is needed to cut leases after the clock was set back; see `cut_leases`.
--
-- It adds no column and no logged table. That would wait for a running pg_dump, and stop logical replication.

-- When each lease was last renewed. Only a time without a zone can be computed in an index.
create index if not exists leases_renewed on raftstate.leases ((timezone('UTC', due) - ttl_ms * interval '1 ms'));

-- A lease was due at `old_due`, and was cut to `new_due`. A crash may empty the table, as all leases start again then.
create unlogged table if not exists raftstate.cuts (
    lease int8 not null, old_due timestamptz not null, new_due timestamptz not null
);
create index if not exists cuts_lease on raftstate.cuts (lease);
