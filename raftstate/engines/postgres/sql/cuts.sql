-- What version 4 needs to cut leases after the clock was set back; see `cut_leases`.
--
-- It adds no column and no logged table. That would wait for a running pg_dump, and stop logical replication.

-- When each lease was last renewed. Only a time without a zone can be computed in an index.
create index if not exists leases_renewed on raftstate.leases ((timezone('UTC', due) - ttl_ms * interval '1 ms'));

-- A lease was due at `old_due`, and was cut to `new_due`. A crash may empty the table, as all leases start again then.
create unlogged table if not exists raftstate.cuts (
    lease int8 not null, old_due timestamptz not null, new_due timestamptz not null
);
create index if not exists cuts_lease on raftstate.cuts (lease);

-- Roles that were granted the tables of an earlier version must keep working.
declare
    given record;
begin
    for given in
        select privilege_type, case grantee when 0 then 'public' else grantee::regrole::text end as role_name
        from pg_class, aclexplode(relacl) where oid = 'raftstate.leases'::regclass
    loop
        execute 'grant ' || given.privilege_type || ' on raftstate.cuts to ' || given.role_name;
    end loop;
end;
