/* What kernels.c and signs.c are made of.

   Plain C, called through ctypes (calls.py); gossip/ has the same steps in torch, which are the reference. A bucket's
   vector lies in pieces: `lengths` are their elements, and x[p], copy[p], ... where piece p begins.

   Sums are sums of float32 within a short stretch, and of doubles from there on. */
#include <math.h>
#include <stdint.h>
#include <string.h>

#define BLOCK 2048 /* elements that stay in the first cache while two loops go over them */
#ifdef __AVX2__
#include <immintrin.h>
#define LANES 8 /* elements of a register */
#else
#define LANES 4
#endif

typedef float Lanes __attribute__((vector_size(4 * LANES)));

static inline int64_t least(int64_t a, int64_t b) { return a < b ? a : b; }
static inline uint32_t bits_of(float x) { uint32_t u; memcpy(&u, &x, 4); return u; }
static inline Lanes load(const float *x) { Lanes v; memcpy(&v, x, sizeof v); return v; }
static inline void store(float *x, Lanes v) { memcpy(x, &v, sizeof v); }
static inline float float_of(uint32_t u) { float x; memcpy(&x, &u, 4); return x; }
