/*
** See lguard.h
*/

#define lguard_c
#define LUA_CORE

#include <limits.h>
#include <stdint.h>
#include <string.h>

#include "lua.h"
#include "lauxlib.h"

#include "lobject.h"
#include "ldebug.h"
#include "ldo.h"
#include "lguard.h"
#include "lstate.h"
#include "ltable.h"


/*
** A table that is read-only or settled is about to change.
*/
void luaG_write (lua_State *L, Table *t) {
  if (t->marks & MARK_READONLY)
    luaG_runerror(L, "Attempt to modify a readonly table");
  G(L)->touched = 1;
}


/*
** The count hook is called as if `n' more instructions had been carried out.
** It may raise an error, and the stack may move.
*/
void luaG_work (lua_State *L, size_t n) {
  if (!G(L)->guarded || !(L->hookmask & LUA_MASKCOUNT))
    return;
  if (L->hookcount <= 0) {  /* work is owed */
    if (!luaG_guardswork(L)) return;
    n += (size_t)(1 - L->hookcount);
    L->hookcount = 1;
  }
  while (n >= (size_t)L->hookcount) {
    n -= L->hookcount;
    resethookcount(L);
    luaD_callhook(L, LUA_HOOKCOUNT, -1);
    if (L->hookcount <= 0) return;  /* there is no hook any more */
  }
  L->hookcount -= (int)n;
}


/*
** luaG_work for a place where no error may be raised and the stack must stay.
** The count goes below zero, and the next instruction or luaG_work calls the
** hook. It counts only after lua_guardwork.
*/
void luaG_owe (lua_State *L, size_t n) {
  const int most = INT_MAX / 4;
  if (!luaG_guardswork(L) || !(L->hookmask & LUA_MASKCOUNT) || L->hookcount < -most)
    return;
  L->hookcount -= n < (size_t)most ? (int)n : most;
}


void luaG_comparing (lua_State *L, const TString *l, const TString *r) {
  size_t len = l->tsv.len < r->tsv.len ? l->tsv.len : r->tsv.len;
  if (luaG_guardswork(L)) {  /* it ends at the first difference */
    size_t same = 0;
    while (len - same >= 16 && memcmp(getstr(l) + same, getstr(r) + same, 16) == 0)
      same += 16;
    len = same;
  }
  if (len >= 16) luaG_work(L, len / 16);
}


/*
** The value on top is about to be raised. A message has been built, and
** finding its place has walked the calls.
*/
void luaG_raising (lua_State *L) {
  ptrdiff_t depth = L->ci - L->base_ci;
  if (ttisstring(L->top - 1)) luaG_owe(L, tsvalue(L->top - 1)->len / 16);
  if (depth >= 256) luaG_owe(L, depth);
}


/*
** Lua's own hash samples at most 32 bytes. Strings that differ only in the
** others share one chain, so that creating them takes quadratic time.
*/
unsigned int luaG_hash (const char *str, size_t l) {
  const uint64_t factor = UINT64_C(0x9e3779b97f4a7c15);
  uint64_t h = l;
  size_t at;
  lua_assert(l >= 8);
  for (at = 0; at < l; at += 8) {
    /* the last word may overlap the one before it */
    const unsigned char *p = (const unsigned char *)str + (at + 8 <= l ? at : l - 8);
    uint64_t word = (uint64_t)p[0] | (uint64_t)p[1] << 8 | (uint64_t)p[2] << 16 | (uint64_t)p[3] << 24 |
                    (uint64_t)p[4] << 32 | (uint64_t)p[5] << 40 | (uint64_t)p[6] << 48 | (uint64_t)p[7] << 56;
    h = (h ^ word) * factor;
    h ^= h >> 32;
  }
  return (unsigned int)((h * factor) >> 32);
}


/* digits of pi, until the process gives a key */
uint64_t luaG_key[4] = {
  UINT64_C(0x243f6a8885a308d3), UINT64_C(0x13198a2e03707344),
  UINT64_C(0xa4093822299f31d0), UINT64_C(0x082efa98ec4e6c89)
};


LUA_API void lua_sethashkey (const uint64_t key[4]) {
  memcpy(luaG_key, key, sizeof(luaG_key));
}


/*
** The secret hash of a string, for the table of all strings.
*/
unsigned int luaG_bucket (lua_State *L, const char *str, size_t l) {
  uint64_t h = luaG_key[2];
  uint64_t words[2];
  size_t left;
  for (left = l; left > sizeof(words); left -= sizeof(words), str += sizeof(words)) {
    memcpy(words, str, sizeof(words));
    h = luaG_fold(words[0] ^ h, words[1] ^ luaG_key[3]);
  }
  words[0] = words[1] = 0;
  memcpy(words, str, left);
  return luaG_hidden(G(L), luaG_fold(words[0] ^ h, words[1] ^ luaG_key[3]) + l);
}


/*
** Moves each string to its secret bucket. When that happens depends on earlier
** runs, so it allocates nothing. No sweep of strings is half done: see lgc.c.
*/
void luaG_hidebuckets (lua_State *L) {
  stringtable *tb = &G(L)->strt;
  GCObject *all = NULL, *o;
  int i;
  for (i = 0; i < tb->size; i++) {
    while ((o = tb->hash[i]) != NULL) {
      tb->hash[i] = o->gch.next;
      o->gch.next = all;
      all = o;
    }
  }
  while ((o = all) != NULL) {
    all = o->gch.next;
    i = lmod(luaG_bucket(L, getstr(rawgco2ts(o)), gco2ts(o)->len), tb->size);
    o->gch.next = tb->hash[i];
    tb->hash[i] = o;
  }
  G(L)->guarded |= GUARDED_BUCKETS;
}


LUA_API void lua_guardhashes (lua_State *L) {
  G(L)->guarded |= GUARDED_HASHES;
}


/*
** Does what a collection does to the keys without a value. That decides where
** they are inserted again, and so the order of the table. Collections between
** two runs differ between nodes.
*/
static void dropemptykeys (Table *t) {
  int i;
  for (i = 0; i < sizenode(t); i++) {
    Node *n = gnode(t, i);
    if (ttisnil(gval(n)) && iscollectable(gkey(n)))
      setttype(gkey(n), LUA_TDEADKEY);
  }
}


static void settle (lua_State *L) {
  GCObject *o;
  for (o = G(L)->rootgc; o != NULL; o = o->gch.next) {
    if (o->gch.tt == LUA_TTABLE && gco2h(o) != hvalue(registry(L))) {
      if ((G(L)->guarded & GUARDED_ORDER) && !(gco2h(o)->marks & MARK_SETTLED))
        dropemptykeys(gco2h(o));
      gco2h(o)->marks |= MARK_SETTLED;
    }
    else if (o->gch.tt == LUA_TUPVAL)
      gco2uv(o)->settled = 1;
  }
}


static Table *table_at (lua_State *L, int idx) {
  luaL_checktype(L, idx, LUA_TTABLE);
  return (Table *)lua_topointer(L, idx);
}


LUA_API int lua_guard (lua_State *L, int what, int idx) {
  int touched = G(L)->touched;
  switch (what) {
    case LUA_GUARDON: G(L)->guarded |= 1; break;
    case LUA_GUARDLOCK: table_at(L, idx)->marks |= MARK_READONLY; break;
    case LUA_GUARDUNLOCK: table_at(L, idx)->marks &= cast_byte(~MARK_READONLY); break;
    case LUA_GUARDSETTLE: settle(L); G(L)->touched = 0; break;
    default: G(L)->touched = 0; break;
  }
  return touched;
}


LUA_API int lua_guarded (lua_State *L) {
  return G(L)->guarded;
}


LUA_API void lua_work (lua_State *L, size_t n) {
  lua_lock(L);
  if (n > 0) luaG_work(L, n);
  lua_unlock(L);
}


LUA_API void lua_guardwork (lua_State *L) {
  G(L)->guarded |= GUARDED_WORK;
}


LUA_API size_t lua_actualwork (lua_State *L, size_t n) {
  if (!luaG_guardswork(L)) return 0;
  luaG_work(L, n);
  return n;
}


LUA_API size_t lua_tableslots (const void *t) {
  const Table *h = (const Table *)t;
  return (size_t)h->sizearray + sizenode(h);
}


LUA_API int lua_byaddress (lua_State *L, int idx) {
  return lua_hadaddresses(table_at(L, idx));
}


LUA_API int lua_hadaddresses (const void *t) {
  return (((const Table *)t)->marks & MARK_ADDRESSES) != 0;
}


LUA_API const char *lua_whyunordered (const void *t) {
  if (((const Table *)t)->marks & MARK_COLLIDED)
    return "a table in which more than 1024 keys collide cannot be traversed";
  return "the order of a table with tables or functions as keys is not the same on every node";
}


LUA_API void lua_guardorder (lua_State *L) {
  G(L)->guarded |= GUARDED_ORDER;
}


LUA_API void lua_checkorder (lua_State *L, int idx) {
  if ((G(L)->guarded & GUARDED_ORDER) && lua_byaddress(L, idx))
    luaL_error(L, "%s", lua_whyunordered(lua_topointer(L, idx)));
}


#define guardsnumbers(L)	(G(L)->guarded & GUARDED_NUMBERS)

LUA_API void lua_guardnumbers (lua_State *L) {
  G(L)->guarded |= GUARDED_NUMBERS;
}


LUA_API int lua_guardsnumbers (lua_State *L) {
  return guardsnumbers(L);
}


/*
** The first operand that is a NaN, made quiet; without one, a negative NaN.
** math.rs has the same rule.
*/
LUA_API lua_Number lua_nan (lua_State *L, lua_Number r, lua_Number a, lua_Number b) {
  uint64_t bits = UINT64_C(0xfff8000000000000);
  if (!guardsnumbers(L)) return r;
  if (a != a) memcpy(&bits, &a, sizeof(bits));
  else if (b != b) memcpy(&bits, &b, sizeof(bits));
  bits |= UINT64_C(1) << 51;
  memcpy(&r, &bits, sizeof(r));
  return r;
}


/*
** The product is stored, so that no compiler fuses it with the subtraction,
** which would round once instead of twice.
*/
lua_Number luaG_unfusedmod (lua_Number a, lua_Number b) {
  volatile lua_Number product = floor(a / b) * b;
  return a - product;
}


LUA_API int lua_toint (lua_State *L, lua_Number n) {
  return !(n >= -0x1p31 && n < 0x1p31) && guardsnumbers(L) ? INT_MIN : (int)n;
}


LUA_API long lua_tolong (lua_State *L, lua_Number n) {
  return !(n >= -0x1p63 && n < 0x1p63) && guardsnumbers(L) ? LONG_MIN : (long)n;
}


LUA_API unsigned long lua_toulong (lua_State *L, lua_Number n) {
  if (!guardsnumbers(L)) return (unsigned long)n;
  if (n >= 0x1p64) return 0;
  return n >= 0x1p63 ? (unsigned long)n : (unsigned long)lua_tolong(L, n);
}


LUA_API void lua_movecount (lua_State *from, lua_State *to) {
  if (G(from)->guarded) to->hookcount = from->hookcount;
}


LUA_API int lua_longestbucket (lua_State *L) {
  int i, longest = 0;
  for (i = 0; i < G(L)->strt.size; i++) {
    int length = 0;
    GCObject *o;
    for (o = G(L)->strt.hash[i]; o != NULL; o = o->gch.next) length++;
    if (length > longest) longest = length;
  }
  return longest;
}


LUA_API int lua_getcount (lua_State *L) {
  return L->hookcount;
}


LUA_API void lua_setcount (lua_State *L, int count) {
  L->hookcount = count;
}


LUA_API int lua_isshallow (lua_State *L) {
  return L->nCcalls < LUAI_MAXCCALLS / 2 && L->ci - L->base_ci < LUAI_MAXCALLS / 4;
}


LUA_API int lua_hashashpart (const void *t) {
  const Table *h = (const Table *)t;
  return h->lsizenode > 0 || !ttisnil(gkey(gnode(h, 0)));
}


LUA_API void lua_pushclosure (lua_State *L, const void *f) {
  setclvalue(L, L->top, (Closure *)f);
  L->top++;
}


LUA_API int lua_metweak (lua_State *L) {
  return G(L)->weak != NULL;
}


LUA_API void lua_forgetoverflow (lua_State *L) {
  int size = L->size_ci;
  if ((size & (size - 1)) == 0 && size <= LUAI_MAXCALLS) return;
  for (size = BASIC_CI_SIZE; size <= L->ci - L->base_ci; size *= 2) {}
  luaD_reallocCI(L, size);
}
