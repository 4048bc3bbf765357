/*
** What is added to Lua 5.1.5 for scripts that every node carries out:
** they change nothing that others find, all their work is counted, and no
** address shows. None of it is there before it is switched on.
*/

#ifndef lguard_h
#define lguard_h

#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include "lua.h"

/*
** For libraries
*/

/* what lua_guard does; the order is that of its names in lbaselib.c */
#define LUA_GUARDON		0	/* switches all of this on */
#define LUA_GUARDLOCK		1	/* a table cannot be changed from here on */
#define LUA_GUARDUNLOCK		2	/* it can be again */
#define LUA_GUARDSETTLE		3	/* all that there is now is settled */
#define LUA_GUARDTOUCHED	4	/* has anything settled changed since? */

LUA_API int lua_guard (lua_State *L, int what, int idx);
LUA_API int lua_guarded (lua_State *L);

/* work within one call that counts as `n' instructions */
LUA_API void lua_work (lua_State *L, size_t n);

/* counts the bytes that an operation really reads or writes from here on; the guard must be on */
LUA_API void lua_guardwork (lua_State *L);

/* lua_work that counts only after lua_guardwork; returns what it has counted */
LUA_API size_t lua_actualwork (lua_State *L, size_t n);

/* calls the hook for work that is owed; for a loop that runs no instruction */
#define lua_paywork(L)	((void)lua_actualwork(L, 0))

/* the slots that a traversal of a table, as from lua_topointer, passes */
LUA_API size_t lua_tableslots (const void *t);

/* whether the order of a table follows from addresses */
LUA_API int lua_byaddress (lua_State *L, int idx);

/* the same for a table as from lua_topointer */
LUA_API int lua_hadaddresses (const void *t);

/* the error for a traversal of such a table */
LUA_API const char *lua_whyunordered (const void *t);

/* switches lua_checkorder on; the guard must be on */
LUA_API void lua_guardorder (lua_State *L);

/* raises an error if the order of a table follows from addresses */
LUA_API void lua_checkorder (lua_State *L, int idx);

/*
** Where C leaves a result to the CPU, the functions below give that of
** x86-64 once lua_guardnumbers has switched them on; the guard must be on.
*/
LUA_API void lua_guardnumbers (lua_State *L);
LUA_API int lua_guardsnumbers (lua_State *L);

/* the NaN for an operation on `a' and `b' that has given the NaN `r' */
LUA_API lua_Number lua_nan (lua_State *L, lua_Number r, lua_Number a, lua_Number b);

/* the result of an operation on `a' and `b' that has given `r' */
static inline lua_Number lua_result (lua_State *L, lua_Number r, lua_Number a, lua_Number b) {
  return r == r ? r : lua_nan(L, r, a, b);
}

/* casts, also of numbers that are out of range */
LUA_API int lua_toint (lua_State *L, lua_Number n);
LUA_API long lua_tolong (lua_State *L, lua_Number n);
LUA_API unsigned long lua_toulong (lua_State *L, lua_Number n);

/* sets the key of the secret hashes, on which no result depends; once, before any lua_guardhashes */
LUA_API void lua_sethashkey (const uint64_t key[4]);

/*
** Bounds collisions from here on: among strings, and in the tables that are
** made after lua_guardwork. For a new state, before it has long strings.
*/
LUA_API void lua_guardhashes (lua_State *L);

/* the most strings in one bucket of the table of all strings; for tests */
LUA_API int lua_longestbucket (lua_State *L);

/* instructions until the next hook; setting them again forgets what has become owed since */
LUA_API int lua_getcount (lua_State *L);
LUA_API void lua_setcount (lua_State *L, int count);

/* instructions until the next hook: `to' goes on where `from' is */
LUA_API void lua_movecount (lua_State *from, lua_State *to);

/* whether the nesting of calls is far from both of its limits */
LUA_API int lua_isshallow (lua_State *L);

/* whether a table, as from lua_topointer, has room for keys outside its array */
LUA_API int lua_hashashpart (const void *t);

/* whether the last full collection has met a weak table */
LUA_API int lua_metweak (lua_State *L);

/* restores the limit on nested calls of a new state, which a stack overflow changes; for use near the bottom of the stack */
LUA_API void lua_forgetoverflow (lua_State *L);

/* pushes a function, as from lua_topointer, that something else keeps alive */
LUA_API void lua_pushclosure (lua_State *L, const void *f);


/*
** For the core
*/

#ifdef lobject_h

/* bits of `guarded'; another field would change the memory use of released versions */
#define GUARDED_ORDER	2	/* after lua_guardorder */
#define GUARDED_NUMBERS	4	/* after lua_guardnumbers */
#define GUARDED_HASHES	8	/* after lua_guardhashes */
#define GUARDED_WORK	16	/* after lua_guardwork */
#define GUARDED_BUCKETS	32	/* after luaG_hidebuckets */

#define MARK_READONLY	1	/* it cannot be changed */
#define MARK_SETTLED	2	/* a change is noted */
#define MARK_ADDRESSES	4	/* it has, or had, keys that are found by their address */
#define MARK_METERED	8	/* its chains are measured; from 1,024 nodes on, it uses luaG_hashnumber */
#define MARK_CROWDED	16	/* it is metered, and has a chain that counts as work */
#define MARK_HIDDEN	32	/* no longer metered: it uses luaG_hidden, and has MARK_ADDRESSES */
#define MARK_COLLIDED	64	/* it is hidden because a chain became too long */

/* the tables of the prelude are older. Their chains depend on earlier runs, and no script adds to them */
#define luaG_meterstables(L)	((G(L)->guarded & GUARDED_HASHES) && luaG_guardswork(L))

#define luaG_checkwrite(L,t) \
	{ if ((t)->marks & (MARK_READONLY | MARK_SETTLED)) luaG_write(L, t); }

#define luaG_guardswork(L)	(G(L)->guarded & GUARDED_WORK)

/* the operator `%' */
#define luaG_mod(L,a,b) \
	((G(L)->guarded & GUARDED_NUMBERS) ? luaG_unfusedmod(a, b) : luai_nummod(a, b))

lua_Number luaG_unfusedmod (lua_Number a, lua_Number b);
unsigned int luaG_hash (const char *str, size_t l);
unsigned int luaG_bucket (lua_State *L, const char *str, size_t l);
void luaG_hidebuckets (lua_State *L);
void luaG_write (lua_State *L, Table *t);
void luaG_work (lua_State *L, size_t n);
void luaG_owe (lua_State *L, size_t n);
void luaG_comparing (lua_State *L, const TString *l, const TString *r);
void luaG_raising (lua_State *L);

LUAI_DATA uint64_t luaG_key[4];

static inline uint64_t luaG_fold (uint64_t a, uint64_t b) {
  unsigned __int128 product = (unsigned __int128)a * b;
  return (uint64_t)product ^ (uint64_t)(product >> 64);
}

static inline uint64_t luaG_bits (lua_Number n) {
  uint64_t bits;
  memcpy(&bits, &n, sizeof(bits));
  return bits;
}

/*
** Lua's own hash adds the halves of a number, modulo 2^k - 1. Keys such as
** x * 65536 + y or multiples of 65535 then share a few long chains. A small
** table keeps that hash, and with it the order that it has in Redis.
*/
static inline unsigned int luaG_hashnumber (lua_Number n) {
  uint64_t h = luaG_bits(n);
  h = (h ^ (h >> 32)) * UINT64_C(0x9e3779b97f4a7c15);
  h = (h ^ (h >> 32)) * UINT64_C(0x9e3779b97f4a7c15);
  return (unsigned int)(h >> 32);
}

/* the secret hash of a word, which also differs between the tables or states that own it */
static inline unsigned int luaG_hidden (const void *owner, uint64_t word) {
  uint64_t h = luaG_fold(word ^ luaG_key[0], (uintptr_t)owner ^ luaG_key[1]);
  return (unsigned int)luaG_fold(h, UINT64_C(0x9e3779b97f4a7c15));
}

#endif

#endif
